package node

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"sync"
	"time"

	"vmctl/ha/scheduler"
	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/audit"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/fence"
	"vmctl/node/guest"
	"vmctl/node/hostnet"
	"vmctl/node/lease"
	"vmctl/node/metrics"
	"vmctl/node/monitor"
	"vmctl/node/peerapi"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/attachments"
	"vmctl/node/service/backup"
	"vmctl/node/service/balance"
	"vmctl/node/service/capacity"
	"vmctl/node/service/components"
	"vmctl/node/service/devices"
	"vmctl/node/service/disks"
	"vmctl/node/service/dr"
	"vmctl/node/service/guests"
	"vmctl/node/service/hardware"
	"vmctl/node/service/membership"
	"vmctl/node/service/migration"
	"vmctl/node/service/recorder"
	"vmctl/node/service/selfcheck"
	"vmctl/node/service/site"
	"vmctl/node/service/snapshots"
	"vmctl/node/service/status"
	"vmctl/node/service/storage"
	"vmctl/node/service/topology"
	"vmctl/node/service/transfer"
	"vmctl/node/service/upgrades"
	"vmctl/node/service/uplinks"
	"vmctl/node/systemd"
	"vmctl/node/transport"
	"vmctl/node/vote"
	"vmctl/node/web"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/hostdev"
	"vmctl/vm/specs"
)

// This file builds the agent's components in the order of their dependencies, and names the goroutines of each.
// A few components must call one that is built later. They get a function that reads a field of Node, and that they
// do not call before the agent runs.

// wire reads the stored state, and builds all components.
func (n *Node) wire(ctx context.Context) (err error) {
	n.base = service.Base{Node: n.config.Name, StateDir: n.config.StateDir, Boot: n.env.Boot(), DB: n.db, Log: n.log}
	if n.base.Self, err = cluster.RecordAgentStart(n.db, n.config.Name); err != nil {
		return err
	}
	n.settings, err = site.Load(n.db, n.config.Name, site.File{Notify: n.config.Notify, Thresholds: n.config.Thresholds, Labels: n.config.Labels})
	if err != nil {
		return err
	}
	if n.notifier, err = events.NewNotifier(n.settings.Notify(), siteDescriber{n}, n.log); err != nil {
		return api.Errorf(api.Usage, "start the agent: %v", err).WithHint("See `notify` in the config file.")
	}
	if err := n.notifier.SetupError(); err != nil && n.config.Mistake == "" && n.settings.HasOnlyOwnTargets() {
		n.config.Mistake = configAlarmText("a notification target is unusable", err)
	}
	p := parts{presence: cluster.NewPresence(n.config.Name)} // dates the agent's start, so it precedes the slow probes
	p.recoverers = guest.NewRecoverers()
	if p.program, err = os.Executable(); err != nil {
		return fmt.Errorf("find this program: %w", err)
	}
	if p.host, err = probeHost(ctx, n.config); err != nil {
		return err
	}
	for _, step := range []func(context.Context, *parts) error{
		n.wireEvents, n.wireCluster, n.wirePlatform, n.wireGuests, n.wireNetworks, n.wireHost,
		n.wireMembership, n.wireCommands, n.wireBackups, n.wireOtherSites, n.wireMonitoring, n.wireUpgrades, n.wireSite,
		n.wireHistory,
	} {
		if err := step(ctx, &p); err != nil {
			return err
		}
	}
	if err := p.recoverers.Err(); err != nil {
		return err
	}
	if err := n.backend.Check(); err != nil {
		return err
	}
	n.advertisers = append(n.advertisers, n.env)
	n.components = n.collectComponents(&p)
	if err := n.base.Guests.UndoInterruptedCreations(); err != nil {
		n.log.Warn("cannot undo the creation of a guest that an earlier agent has left", "error", err)
	}
	n.removeTemporaryFiles(&p)
	if err := n.base.Guests.Load(); err != nil {
		return err
	}
	return n.adopter.LoadCore()
}

// parts holds the components that only later steps of the wiring need.
type parts struct {
	program       string // the path of this binary
	host          probedHost
	presence      *cluster.Presence
	pools         *pool.Manager
	platform      vm.Platform
	qemu          *vm.InstalledQEMU
	dryRun        *vm.QEMUDryRunChecker
	watchdog      fence.HostWatchdog
	planner       *guest.StartPlanner
	recoverers    guest.Recoverers
	migrator      *migration.Migrator
	uplinkMonitor *hostnet.UplinkMonitor
	store         *snapshot.LocalStore
	stores        *snapshots.Stores
	catalog       *backup.Catalog
	repos         *backup.Repositories
	console       *web.Server

	capacity   *capacity.Service
	storage    *storage.Service
	images     *storage.ImageCache
	uplinks    *uplinks.Advisor
	self       *status.Host
	reporter   *membership.Reporter
	topology   *topology.Service
	viewer     *status.Viewer
	creator    *guests.Creator
	editor     *guests.Editor
	diskEditor *disks.Editor
	converter  *disks.Converter
	power      *guests.Power
	remover    *guests.Remover
	targets    *backup.Targets
	snapshots  *snapshots.Service
	cloner     *snapshots.Cloner
}

// run makes each function run in a goroutine of its own, from the agent's start to its end.
func (n *Node) run(tasks ...func(context.Context)) { n.background = append(n.background, tasks...) }

// runService is like run for the loops of the services.
func (n *Node) runService(loops ...func(context.Context)) {
	if n.env.RunsServiceLoops() {
		n.run(loops...)
	}
}

// alarm returns a function that raises or clears an alarm of this host.
func (n *Node) alarm(kind string) func(on bool, text string) {
	return func(on bool, text string) { n.base.Alarms.RaiseOrClear(kind, "", on, text) }
}

func (n *Node) wireEvents(context.Context, *parts) error {
	n.base.Journal = events.NewJournal(n.db, n.config.Name, n.log, n.notifier.Notify)
	n.base.Alarms = events.NewAlarms(n.base.Journal)
	if err := n.base.Alarms.Load(); err != nil {
		return err
	}
	return n.base.Journal.ResumeNotifications(n.notifier, n.base.Alarms)
}

// wireCluster builds the view of the other nodes, and the lease core.
func (n *Node) wireCluster(_ context.Context, p *parts) (err error) {
	members := cluster.NewMembers(n.db, n.env.Network(), p.presence, n.config.paths...)
	if err := members.Load(); err != nil {
		return err
	}
	if n.listener, err = cluster.NewListener(members, n.config.Listen, n.config.Advertise, n.handlers, n.base.Alarms, n.log); err != nil {
		return err
	}
	monitor := cluster.NewPeerMonitor(n.db, n.base.Journal, n.base.Alarms, n.log)
	if err := monitor.Load(members.Peers()...); err != nil {
		return err
	}
	n.core = lease.NewDriver(n.db, n.base.Boot, n.log, p.presence.LastSeen)
	syncer := cluster.NewRecordSyncer(n.db, n.base.Self, members, monitor, n.core, localSide{n}, n.log)
	n.base.Peers = cluster.NewPeers(syncer, n.core, func(uuid string) string { return n.base.Guests.SeatPartner(uuid) })
	n.handlers[cluster.ConnPurposeRecordSync], n.handlers[cluster.ConnPurposePresence] = syncer.ServeSync, n.base.Peers.ServePresence
	n.run(syncer.Run, n.base.Peers.RunPresence)
	return nil
}

// wirePlatform builds what stores disks and starts QEMU on this host.
func (n *Node) wirePlatform(ctx context.Context, p *parts) (err error) {
	config := n.config
	reportLeft := func(text string) { n.base.Journal.Record(events.Warning, "files-left", "", text) }
	if p.pools, err = pool.Open(n.db, config.Name, config.StateDir, reportLeft); err != nil {
		return err
	}
	p.watchdog = n.env.Watchdog(fence.WatchdogConfig{
		Device: config.Watchdog, Socket: filepath.Join(config.RuntimeDir, "watchdog.sock"), LogPath: filepath.Join(config.StateDir, "watchdog.log"),
		VmctlBinaryPath: p.program, Alarm: n.alarm("watchdog"), LeaseDuration: n.core.LeaseDuration, Log: n.log,
	})
	p.platform = n.env.Platform(ctx, p.program, n.log)
	checkEnv := vm.QEMUCompatCheckEnv{Host: p.host.Host, RuntimeDir: config.RuntimeDir, RAMDir: config.RAMDir, StartTrial: p.platform.StartTrial}
	if err := vm.RemoveStaleCompatCheckFiles(checkEnv); err != nil {
		n.log.Warn("cannot remove the test files of an earlier agent", "error", err)
	}
	p.qemu = vm.NewInstalledQEMU(p.host.QEMU)
	p.dryRun = vm.NewQEMUDryRunChecker(checkEnv, p.qemu)
	if p.platform.DirtyPageMode, err = dirtyTrackingSelector(config.DirtyTracking); err != nil {
		return err
	}
	p.platform.Jail, p.platform.JailPaths = config.Jail == nil || *config.Jail, config.JailPaths
	n.sandboxTools(p.platform)
	p.platform.Reservations = func() vm.Reservations { return monitor.Reservations(n.base) }
	p.platform.LocateDevice = func(uuid, name string) (hostdev.Location, error) { return n.devices.Locate(uuid, name) }
	findSpare := func(ctx context.Context, ref repository.BlockRef) ([]byte, error) { return n.spares.Find(ctx, ref) }
	p.store = snapshot.NewLocalStoreWithSpares(filepath.Join(config.StateDir, "snapshots"), findSpare)
	n.run(p.watchdog.Run)
	return nil
}

// wireGuests builds what runs and replicates guests.
func (n *Node) wireGuests(ctx context.Context, p *parts) error {
	config, peers := n.config, n.base.Peers
	p.catalog = backup.NewCatalog(n.db, peers)
	p.repos = backup.NewRepositories(p.catalog, p.store, peers.LinkShares(), otherSites{n}.OpenStore)
	p.planner = guest.NewStartPlanner(config.Name, peers, n.base.Journal, n.base.Alarms)
	maxCheckpointAge := func(name string, interval time.Duration) time.Duration {
		return n.settings.Thresholds().MaxCheckpointAge(name, interval)
	}
	deps := guest.NodeDeps{
		Name: config.Name, StateDir: config.StateDir, RuntimeDir: config.RuntimeDir, RAMDir: config.RAMDir,
		DiskTimeout: config.DiskTimeout, RPOLimit: maxCheckpointAge,
		Host: p.host.Host, Platform: p.platform, QEMU: p.qemu, RAMBudget: p.host.budget, Pools: p.pools, Snapshots: p.store,
		DB: n.db, Log: n.log, Journal: n.base.Journal, Alarms: n.base.Alarms,
		Core: n.core, Peers: peers, Planner: p.planner, Agent: agentForGuests{n, ctx, p.repos}, WatchGuard: p.watchdog.WatchGuard,
		StartGate: func() guest.StartGate { return n.sites },
	}
	if config.Fence != nil {
		deps.PowerOffPeer = config.Fence.SharedPowerOff(n.log)
	}
	manager := guest.NewManager(deps)
	n.base.Guests = manager
	n.base.Journal.FindGuest = manager.IdentityOf
	n.prober = monitor.NewProber(n.base, n.core)
	maps.Copy(n.handlers, manager.ReplicationHandlers())
	n.run(manager.Run, manager.ExpirePostCopyMemory, n.prober.Run, func(ctx context.Context) { p.planner.Run(ctx, manager, p.uplinkMonitor, p.migrator) })
	n.runService(func(ctx context.Context) { manager.RecoverOperations(ctx, p.recoverers) })
	return nil
}

// wireNetworks builds what watches the uplinks of the guests' bridges, and carries their private networks.
func (n *Node) wireNetworks(_ context.Context, p *parts) error {
	peers := n.base.Peers
	p.uplinkMonitor = &hostnet.UplinkMonitor{
		Bridges: func() []string { return uplinks.UsedBridges(n.base.Guests) },
		Targets: n.config.uplinkTargets, Alarms: n.base.Alarms, OnChange: peers.TriggerSync, Log: n.log,
	}
	tunnels := &hostnet.PrivateNetworkTunnels{Peers: peers, Log: n.log, GuestSpecs: n.base.Guests.Specs}
	n.handlers[hostnet.ConnPurposePrivateNetwork] = tunnels.ReceivePeerFrames
	n.runService(p.uplinkMonitor.Run, tunnels.Run)
	return nil
}

// wireHost builds the services that manage this host's resources, and its web console.
func (n *Node) wireHost(_ context.Context, p *parts) error {
	retention, err := n.config.divergedDiskPolicy()
	if err != nil {
		return err
	}
	checkPrerequisites := func(spec specs.Spec) error { return n.env.CheckPrerequisites(p.platform, spec) }
	n.hardware = hardware.New(n.base, p.host.Host, p.host.qemuVersion, p.dryRun, p.host.accelerator, checkPrerequisites)
	p.capacity = capacity.New(n.base, n.hardware, n.config.RAMDir, p.host.totalMemory, p.host.budget)
	n.devices = devices.New(n.base, n.db, p.platform.HostDevices, p.capacity)
	p.storage = storage.New(n.base, p.pools, n.core, n.hardware, p.capacity, n.config.Fence != nil)
	n.diverged = storage.NewDiverged(n.base, retention)
	p.stores = snapshots.NewStores(n.base, n.db, p.store)
	verifier := storage.NewVerifier(n.base)
	p.images = &storage.ImageCache{DownloadCache: &disk.ImageDownloadCache{Dir: filepath.Join(n.config.StateDir, "images")}}
	p.uplinks = uplinks.New(n.base, p.uplinkMonitor)
	n.trail = &audit.Trail{Journal: n.base.Journal, LookupGuestSpec: n.base.Guests.LookupSpec}
	console := n.newWebConsole(p.catalog)
	p.console = console
	p.self = status.NewHost(n.base, n.config.Version, n.listener, console, n.notifier, p.watchdog, n.hardware, p.storage, p.uplinks)

	history := loadJobHistory(n.db, n.log)
	n.run(history.run)

	b := &n.backend
	b.Node, b.Log, b.Adopted, b.Jobs = n.config.Name, n.log, n.adopted, history.jobs
	b.HostDevices, b.Pools, b.Diverged, b.VerifyReplica = n.devices, p.storage, n.diverged, verifier.Verify
	b.Images, b.Access, b.TestNotifications = p.images, console, p.self.NotifyTest
	library := storage.NewImageLibrary(n.base, p.images)
	b.Library = library
	n.handlers[storage.ImageConnPurpose] = library.ServeImages
	b.Router = peerapi.NewRouter(n.config.Name, n.base.Guests, n.base.Peers)
	routes := sync.OnceValue(b.Handler)
	n.handlers[peerapi.ConnPurpose] = func(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
		peerapi.ServeAPI(ctx, conn, n.trail.AuditForwardedCalls(hello.Node, routes()), n.log)
	}
	n.advertisers = append(n.advertisers, n.listener, n.hardware, p.capacity, p.storage, p.self)
	if n.env.HasHardware() {
		n.advertisers = append(n.advertisers, p.uplinks)
		n.run(n.hardware.WatchOffer)
	}
	n.run(n.trail.Run)
	n.runService(n.hardware.WatchMachineTypes)
	n.runService(p.host.Capabilities.RefreshPeriodically, n.diverged.RunPruning, verifier.Run, console.Run,
		func(ctx context.Context) { p.host.accelerator.Watch(ctx, n.base.Journal) })
	if manager, ok := n.config.Host.(*systemd.Manager); ok {
		paths := func() []string { return p.storage.UsedPaths(n.config.StateDir, n.config.RuntimeDir, n.config.RAMDir) }
		n.runService(func(ctx context.Context) { manager.HoldStorage(ctx, paths) })
		n.runService(func(ctx context.Context) { manager.AllowShutdownTime(ctx, n.drainer.LongestShutdown) })
	}
	return nil
}

func (n *Node) newWebConsole(catalog *backup.Catalog) *web.Server {
	record, peers := n.trail.RecordWebConsoleEvent, n.base.Peers
	host, _, _ := net.SplitHostPort(n.config.Advertise.Last()) // the first may be a direct cable, which no browser reaches
	around := web.Surroundings{Cluster: consoleCluster{n.config.Name, peers}, SourceOfToken: otherSites{n}.SourceOfToken}
	return &web.Server{
		Authenticator: web.NewAuthenticator(n.db, peers, around, record), Options: records.NewLocalSettings[api.ConsoleOptions](n.db, "console"),
		Listen: n.env.ConsoleSockets().Listen, Socket: n.APISocketPath(), DialSocket: n.env.UnixSockets().Dial,
		SiteOptions: n.siteConsoles, CertificateDir: n.config.StateDir, Host: host, Links: peers.LinkShares(), BackupLocations: catalog.Locations,
		RecordEvent: record, Audit: n.trail, OnStatusChange: peers.TriggerSync, Alarm: n.alarm("console"), Log: n.log,
	}
}

// wireMembership builds the services that know whether the cluster has an etcd.
func (n *Node) wireMembership(_ context.Context, p *parts) error {
	votes := &vote.Service{
		DB: n.db, ID: vote.ID(n.config.Name), StartCount: n.base.Self.Record().Boot, Boot: n.base.Boot, Log: n.log,
		CountVote: n.base.Peers.CountThirdVote,
	}
	n.leaseAlarms = membership.NewLeaseAlarms(n.base, n.core)
	n.adopter = membership.NewAdopter(n.base, n.core, votes, n.leaseAlarms)
	etcd := membership.NewRegistry(n.base, n.env.Etcd(p.program), n.adopter)
	thirdVotes, clientOf := membership.NewThirdVotes(n.base, n.core), peerapi.Clients(n.base.Peers)
	p.reporter = membership.NewReporter(n.base, n.core, p.pools, etcd, votes, thirdVotes, p.capacity, n.config.Labels, p.self.DescribeMember)
	n.tiebreaker = membership.NewTiebreaker(n.base, n.core, clientOf, etcd, n.config.Fence, p.watchdog, n.adopter, p.reporter)
	n.membership = membership.New(n.base, n.core, etcd, thirdVotes, p.capacity, n.adopter, p.reporter, p.stores.FetchSoleCopies)
	p.topology = topology.New(n.base, n.db, n.core, clientOf, etcd, thirdVotes, n.hardware, p.capacity, n.devices, p.storage)

	b := &n.backend
	b.Membership, b.Tiebreaker = n.membership, n.tiebreaker
	b.DescribeCluster, b.PlaceGuest, b.WithPeerListener = p.reporter.Cluster, p.topology.PlaceGuest, n.listener.Enter
	n.handlers[transport.PurposeJoin] = n.membership.ServeJoin
	maps.Copy(n.handlers, votes.Handlers())
	n.advertisers = append(n.advertisers, p.reporter)
	if n.env.HasHardware() {
		n.advertisers = append(n.advertisers, advertiserFunc(p.reporter.AdvertiseHardware))
	}
	n.runService(etcd.Run, thirdVotes.Run, n.leaseAlarms.Run, n.membership.WatchMembers, n.tiebreaker.WatchFenceDevice, p.topology.Run,
		p.topology.WatchStoppedGuests)
	conflicts := &membership.Conflicts{Base: n.base}
	b.ResolveConflict = conflicts.Resolve
	n.runService(conflicts.Run, n.tiebreaker.ApplySettings, n.membership.PullSettings, n.membership.MaintainKeys)
	return nil
}

// wireCommands builds the services that describe, change and migrate guests.
func (n *Node) wireCommands(_ context.Context, p *parts) error {
	p.viewer = status.NewViewer(n.base, n.core, p.planner, p.storage, n.diverged, p.uplinks, p.topology, p.reporter, p.catalog.GuestBackupStatus,
		otherSites{n})
	n.status = status.New(n.base, n.core, p.planner, p.self, p.reporter, p.uplinks, p.topology, p.viewer)
	p.power = guests.NewPower(n.base, p.planner, p.capacity, p.topology, p.viewer)
	registrar := guests.NewRegistrar(n.base, n.db, n.hardware, p.capacity, p.topology, p.viewer)
	p.remover = guests.NewRemover(n.base, n.db, p.storage, n.diverged, p.topology, p.power, registrar)
	p.creator = guests.NewCreator(n.base, n.db, n.hardware, p.capacity, n.devices, p.storage, p.topology, p.viewer, p.remover)
	p.editor = guests.NewEditor(n.base, n.hardware, p.capacity, n.devices, p.topology, p.viewer, registrar)
	diskEditor := disks.NewEditor(n.base, p.pools, n.hardware, p.capacity, p.storage, p.editor, p.viewer)
	p.diskEditor = diskEditor
	diskMover := disks.NewMover(n.base, p.pools, n.hardware, p.capacity, p.storage, p.topology)
	p.converter = disks.NewConverter(diskMover)
	p.migrator = migration.NewMigrator(n.base, n.core, n.hardware, p.capacity, p.storage, p.uplinks, p.topology, p.power)
	n.drainer = migration.NewDrainer(n.base, p.capacity, p.uplinks, p.topology, p.migrator, n.config.ShutdownTimeout, n.config.Host)

	pending := guests.PendingChanges{Editor: p.editor, Creator: p.creator, Power: p.power, AddDisk: diskEditor.AddDisk}

	b := &n.backend
	b.Viewer, b.Creator, b.Editor, b.Pending, b.Power, b.Registrar = p.viewer, p.creator, p.editor, pending, p.power, registrar
	b.Status, b.Disks, b.Drainer = n.status, diskEditor, n.drainer
	b.RemoveGuest, b.MoveDisk, b.Migrate = p.remover.RemoveVM, diskMover.MoveDisk, p.migrator.Migrate
	b.CreateAndStart = guests.Launcher{Creator: p.creator, Power: p.power}.CreateAndStart
	b.Exec = guests.Executor{Base: n.base}.Exec
	b.Drill = guests.Driller{Power: p.power, Core: n.core, Status: n.status}.Drill
	b.MeasureFT = guests.NewFTMeter(n.base).TryHeld

	guests.AddRecoverers(p.recoverers, p.editor, p.remover)
	pending.AddRecoverer(p.recoverers)
	topology.AddRecoverers(p.recoverers)
	disks.AddRecoverers(p.recoverers, diskEditor)
	migration.AddRecoverers(p.recoverers, p.migrator, n.drainer)
	n.runService(p.editor.ConvertToDurable)
	n.runService(registrar.Run, diskMover.RunCopyBackToUserFiles, p.converter.Run, p.migrator.RunUplinkEvacuation,
		func(ctx context.Context) { p.power.Autostart(ctx, n.config.BootID) })
	return nil
}

// wireBackups builds the services for snapshots, and those that build on them: backups, exports and imports.
func (n *Node) wireBackups(_ context.Context, p *parts) error {
	b := &n.backend
	snaps := snapshots.New(p.stores, p.remover, p.host.qemuVersion)
	n.restorer = snapshots.NewRestorer(snaps, p.pools, n.hardware, p.capacity, p.storage, p.power)
	cloner := snapshots.NewCloner(snaps, p.capacity, p.topology, p.creator, p.power, p.remover, p.migrator, disk.QEMUImg{Path: p.host.QEMUImg})
	p.snapshots, p.cloner = snaps, cloner
	b.Snapshotter, b.Cloner, b.RestoreSnapshot = snaps, cloner, n.restorer.RestoreSnapshot
	n.handlers[snapshots.ConnPurpose] = p.stores.ServeStore

	p.targets = backup.NewTargets(n.base, p.repos, p.storage, n.status, p.remover)
	maintainer := backup.NewMaintainer(p.targets)
	runner := backup.NewRunner(p.targets, maintainer, snaps, b.Jobs)
	n.spares = backup.NewSpares(p.repos, p.stores, otherSites{n})
	instant := backup.NewInstantRestorer(n.base, p.repos, n.spares, cloner, p.editor, p.power, p.remover, p.host.QEMU)
	restorer := backup.NewRestorer(p.targets, instant, n.restorer, cloner, p.power)
	tester := backup.NewTester(p.targets, n.restorer, cloner, p.power, p.remover, p.host.budget, b.Jobs)
	b.Targets, b.Runner, b.Maintainer = p.targets, runner, maintainer
	b.RestoreBackup, b.TestBackup, b.FinishRestore = restorer.RestoreBackup, tester.TestBackup, instant.FinishRestore

	b.ExportGuest = transfer.NewExporter(n.base, snaps, p.storage, p.host.QEMUImg).ExportGuest
	b.ImportGuest = transfer.NewImporter(n.base, snaps, cloner, n.hardware, p.creator, p.power).ImportGuest

	snapshots.AddRecoverers(p.recoverers, n.restorer, cloner)
	restorer.AddRecoverer(p.recoverers)
	instant.AddRecoverer(p.recoverers)
	p.targets.AddRekeyRecoverer(p.recoverers)
	n.runService(p.stores.Run, runner.Run, tester.Run)
	return nil
}

// wireOtherSites builds disaster recovery, and what attaches a disk from any kind of store.
func (n *Node) wireOtherSites(ctx context.Context, p *parts) error {
	sites := dr.New(ctx, n.base, n.db, dr.Deps{
		Pools: p.pools, Hardware: n.hardware, Capacity: p.capacity, Topology: p.topology, Power: p.power, Snapshots: p.snapshots, Cloner: p.cloner,
		Migrator: p.migrator, Diverged: n.diverged, Agent: n.ownClient(), ForeignBackups: p.targets.NewestForeign,
		MarkReplicated: p.targets.MarkReplicated, Dial: n.env.ConsoleSockets().Dial,
	})
	attacher := attachments.NewAttacher(n.base, p.editor, p.snapshots, p.targets, sites)
	n.backend.DR, n.backend.AttachDisk = sites, attacher.Attach
	n.sites = sites
	sites.AddRecoverers(p.recoverers)
	n.advertisers = append(n.advertisers, sites)
	repairer := backup.NewRepairer(p.targets, n.spares)
	n.runService(repairer.Run)
	n.runService(sites.Run, attacher.Run)
	return nil
}

// wireMonitoring builds the alarms about this host, its metrics and the load balancer.
func (n *Node) wireMonitoring(_ context.Context, p *parts) error {
	usage := status.NewUsage(n.base, p.self, p.reporter, p.viewer)
	history := &metrics.LoadHistoryRecorder{Path: filepath.Join(n.config.StateDir, "history.db"), Source: usage, Log: n.log}
	watcher := monitor.New(n.base, p.platform, p.host.budget, p.pools, n.status)
	thresholds := func() scheduler.LoadBalancingThresholds { return n.settings.Thresholds().BalancerThresholds() }
	balancer := balance.New(n.base, n.db, n.ownClient(), thresholds, p.capacity, p.topology, n.status)

	b := &n.backend
	b.Usage, b.LoadHistory, b.Balancer = usage, history.History, balancer
	selftests := selfcheck.New(n.base, n.db, n.ownClient())
	b.Selftester = selftests
	b.Support = status.NewSupport(n.base, n.config, n.devices, p.storage, n.status, p.targets.Places, selftests)
	n.runService(watcher.Run, selftests.Run, balancer.Run, balancer.RunLoadBalancedServices)
	if n.env.HasHardware() {
		n.runService(watcher.WatchHardware, func(ctx context.Context) { watcher.RecordLoad(ctx, history, n.settings.Thresholds) })
	}
	if n.config.Metrics != "" {
		n.runService((&metrics.Server{Addr: n.config.Metrics, Source: usage.WithCachedStats(), Alarm: n.alarm("metrics"), Log: n.log}).Run)
	}
	return nil
}

// wireHistory builds what records the site's history, and reports from it.
func (n *Node) wireHistory(context.Context, *parts) error {
	history := recorder.New(n.base, n.config.HistoryFor, n.status.IsProtected)
	n.backend.History = history
	n.handlers[recorder.ConnPurpose] = history.ServeHistory
	n.runService(history.Run)
	return nil
}

func (n *Node) wireUpgrades(_ context.Context, p *parts) error {
	packages := n.env.PackageManager(n.config.StateDir, n.config.RuntimeDir)
	upgrader := upgrades.New(n.base, n.db, n.ownClient(), packages, p.storage.UsedPaths, n.config.Version, n.config.BootID)
	n.backend.Upgrader = upgrader
	upgrader.AddRecoverer(p.recoverers)
	n.runService(upgrader.Run)
	return nil
}

func (n *Node) removeTemporaryFiles(p *parts) {
	err := vm.RemoveStagingStateDirs(n.config.StateDir, func(ctx context.Context, path string) error {
		_, err := p.pools.Delete(ctx, path)
		return err
	})
	if err := errors.Join(err, snapshots.RemoveStaleTempDirs(n.config.StateDir), p.images.DownloadCache.RemoveInterruptedUploads()); err != nil {
		n.log.Warn("cannot remove temporary files left by an earlier agent", "error", err)
	}
}

func (n *Node) collectComponents(p *parts) components.Services {
	return components.Services{
		Base: n.base, DB: n.db, Core: n.core, Planner: p.planner, Settings: n.settings,
		Hardware: n.hardware, Capacity: p.capacity, Devices: n.devices, Storage: p.storage,
		Membership: n.membership, Reporter: p.reporter, Tiebreaker: n.tiebreaker, Topology: p.topology,
		Viewer: p.viewer, Status: n.status,
		Creator: p.creator, Editor: p.editor, Power: p.power, Remover: p.remover, Disks: p.diskEditor, Converter: p.converter, Pools: p.pools,
	}
}

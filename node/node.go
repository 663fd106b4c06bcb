package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"path/filepath"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/node/api"
	"vmctl/node/audit"
	"vmctl/node/backup"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/fence"
	"vmctl/node/guest"
	"vmctl/node/hostnet"
	"vmctl/node/lease"
	"vmctl/node/metrics"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/registry"
	"vmctl/node/replication"
	"vmctl/node/service"
	"vmctl/node/task"
	"vmctl/node/vote"
	"vmctl/node/web"
	"vmctl/snapshot"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/host"
)

// Node is a running agent.
type Node struct {
	config      Config
	log         *slog.Logger
	host        vm.Host
	platform    vm.Platform
	starts      *vm.QEMUDryRunChecker
	memory      vm.Size             // total host memory
	qemuVersion string              // version, for display
	accel       *host.AccelDetector // nil if the user chose the accelerator
	started     time.Time
	self        *cluster.LocalNode

	db             *store.DB
	notifier       *events.Notifier
	journal        *events.Journal
	trail          *audit.Trail
	alarms         *events.Alarms
	delayedAlarms  delayedAlarms
	pendingSince   time.Time // since when a pair of a grown cluster has waited for its third vote; belongs to refreshCoreAlarms
	peer           *cluster.PeerMonitor
	members        *cluster.Members
	exchange       *cluster.RecordSyncer
	core           *lease.Driver
	links          *lease.Links
	planner        *guest.StartPlanner
	guests         *guest.Manager
	budget         *host.CheckpointRAMBudget
	presence       *cluster.Presence
	registry       *registry.Registry
	votes          *vote.Service
	cpuLoad        cpuLoadMeter
	watchdog       *fence.Watchdog
	commands       *service.GuestCommands
	register       *service.OrphanedGuestRegistrar
	migration      *service.Migrator
	cluster        *service.Cluster
	divergedPolicy replication.DivergedDiskRetentionPolicy
	snapshots      *snapshot.LocalStore

	console     *web.Server
	balancing   *service.Balancer
	networks    *hostnet.PrivateNetworkTunnels
	pools       *pool.Manager
	uplinks     *hostnet.UplinkMonitor
	history     *metrics.LoadHistoryRecorder
	snapshotter *backup.SnapshotManager
	backups     *backup.Manager

	chosen chosenListener
	jobs   api.JobList
	images *service.ImageCache

	tasks         sync.WaitGroup
	drain         drainProgress
	shutdownMu    sync.Mutex // held during a drain for shutdown
	maintenanceMu sync.Mutex // held during a drain for maintenance
	shutdownOnce  sync.Once
	adopted       chan struct{} // closed when the agent has reattached to QEMU processes left by the previous agent, or has timed out
	shutdownDone  chan struct{} // closed after a node shutdown, to stop the agent

	probeTargetsChanged chan struct{} // capacity 1
}

// Run runs the agent until ctx is done or the node is shut down. It calls onReady once the API is
// being served. Guests keep running after Run returns, unless the node or its host is shutting
// down.
func Run(ctx context.Context, config Config, onReady func(*Node)) (err error) {
	if config.Name == "" { // prefer the stored name, so that renaming the host does not rename the node
		config.Name = cluster.ReadNodeName(filepath.Join(config.StateDir, "vmctl.db"))
	}
	if err := config.check(); err != nil {
		return err
	}
	if err := checkRAMDir(config.RAMDir, config.Log); err != nil {
		return err
	}
	if err := config.checkDirs(); err != nil {
		return err
	}
	if err := makeDir("state-dir", config.StateDir); err != nil {
		return err
	}
	db, err := store.Open(filepath.Join(config.StateDir, "vmctl.db"), store.Options{Schema: records.Schema, Features: records.Features, Log: config.Log})
	if errors.Is(err, store.ErrLocked) {
		return api.Errorf(api.Conflict, "start the agent: %v", err)
	}
	if err != nil {
		return fmt.Errorf("start the agent: %w", err)
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	if err := checkMovedState(db, config.StateDir); err != nil {
		return err
	}
	// Create these directories only after the state directory is locked, so that a rejected agent
	// leaves nothing behind.
	if err := errors.Join(makeDir("runtime-dir", config.RuntimeDir), makeDir("ram-dir", config.RAMDir)); err != nil {
		return err
	}
	if config.defaultRAMDir {
		defer mountRAMDir(config.RAMDir, config.Log)()
	}
	n := &Node{config: config, log: config.Log, db: db, started: time.Now(), adopted: make(chan struct{}), shutdownDone: make(chan struct{})}
	if n.divergedPolicy, err = config.divergedDiskPolicy(); err != nil {
		return err
	}
	if err := n.load(ctx); err != nil {
		return err
	}
	return n.serve(ctx, onReady)
}

// load reads the persisted state and builds the agent's components in dependency order.
func (n *Node) load(ctx context.Context) (err error) {
	if n.self, err = cluster.RecordAgentStart(n.db, n.config.Name); err != nil {
		return err
	}
	if n.notifier, err = events.NewNotifier(n.config.Notify, n.log); err != nil {
		return api.Errorf(api.Usage, "start the agent: %v", err).WithHint("See `notify` in the config file.")
	}
	if err := n.notifier.SetupError(); err != nil && n.config.Mistake == "" {
		n.config.Mistake = configAlarmText("a notification target is unusable", err)
	}
	if err := n.probeHost(ctx); err != nil {
		return err
	}
	n.journal = events.NewJournal(n.db, n.config.Name, n.log, n.notifier.Notify)
	n.alarms = events.NewAlarms(n.journal)
	if err := n.alarms.Load(); err != nil {
		return err
	}
	if err := n.journal.ResumeNotifications(n.notifier, n.alarms); err != nil {
		return err
	}
	n.peer = cluster.NewPeerMonitor(n.db, n.journal, n.alarms, n.log)
	n.members = cluster.NewMembers(n.db, n.config.Name, n.config.paths...)
	if err := n.members.Load(); err != nil {
		return err
	}
	if err := n.loadChosenListen(); err != nil {
		return err
	}
	if err := n.peer.Load(n.members.Peers()...); err != nil {
		return err
	}
	if n.pools, err = pool.Open(n.db, n.config.Name, n.config.StateDir); err != nil {
		return err
	}
	n.pools.OnLeft = func(text string) { n.journal.Record(events.Warning, "files-left", "", text) }
	n.core = lease.NewDriver(n.db, n.log, n.lastSeen)
	n.probeTargetsChanged = make(chan struct{}, 1)
	n.exchange = cluster.NewRecordSyncer(n.db, n.members, n.log)
	n.presence = &cluster.Presence{Members: n.members, OnReturn: n.exchange.TriggerSyncWith, Started: n.started}
	n.exchange.IsPresent = n.core.IsReachable
	n.planner = guest.NewStartPlanner(n.config.Name)
	if err := n.wireGuests(ctx); err != nil {
		return err
	}
	n.exchange.LocalInfo, n.exchange.OnPeerState = n.advertisedInfo, n.onPeerState
	n.exchange.OnGuestRecord = func(id string, record records.Guest) { n.guests.MergeRecord(id, record); n.updateProbeTargets() }
	n.exchange.LocalState = func() (cluster.NodeAdminState, map[string][]records.DivergedDisks) {
		return n.advertisedState(), n.commands.LocalDivergedDisks()
	}
	n.planner.Guests, n.planner.Core, n.planner.Members, n.planner.RecordSyncer = n.guests, n.core, n.members, n.exchange
	n.planner.Journal, n.planner.Alarms = n.journal, n.alarms
	n.uplinks = &hostnet.UplinkMonitor{Bridges: n.usedBridges, Targets: n.config.uplinkTargets, Alarms: n.alarms, OnChange: n.exchange.TriggerSync, Log: n.log}
	n.planner.Uplinks, n.planner.LastSeen = n.uplinks, n.lastSeen
	n.wireServices()
	if err := n.wireGrownCluster(); err != nil {
		return err
	}
	err = vm.RemoveStagingStateDirs(n.config.StateDir, func(ctx context.Context, path string) error { _, err := n.pools.Delete(ctx, path); return err })
	if err := errors.Join(err, backup.RemoveStaleTempDirs(n.config.StateDir), n.images.DownloadCache.RemoveInterruptedUploads()); err != nil {
		n.log.Warn("cannot remove temporary files left by an earlier agent", "error", err)
	}
	if err := n.guests.Load(); err != nil {
		return err
	}
	return n.loadCore()
}

// loadCore builds the lease state machine (ha.LeaseCore) from the stored lease records.
func (n *Node) loadCore() error {
	roster := n.members.Roster()
	owned, err := n.core.Load(n.config.Name, n.self.Record().Boot, roster.IsActive())
	if err != nil {
		return err
	}
	n.delayedAlarms.reset()
	seated := map[string]bool{}
	for _, record := range owned {
		g := n.guests.Get(seat.Of(record.Guest).UUID)
		isRestored := g != nil && g.State().Record().Epoch > record.Epoch
		if roster.IsActive() && record.Gone && (string(record.Owner) != n.config.Name || isRestored) {
			continue
		}
		seated[seat.Of(record.Guest).UUID] = true
		n.guests.KillIfSwitchedOver(record)
		n.guests.SetOwner(record)
		if err := n.guests.FinishRemoval(record); err != nil {
			return err
		}
	}
	if roster.IsActive() {
		n.core.SetLeaseDuration(roster.Lease)
	}
	for _, g := range n.guests.List() {
		if roster.IsActive() && !seated[g.ID] {
			g.LeaveSeat()
		}
		g.WakeWaiters() // trigger each guest's reconcile loop only after all guests are loaded
	}
	return nil
}

// serve runs all components until ctx is done, then stops them in reverse order. If the host is
// shutting down, serve drains the node first.
func (n *Node) serve(ctx context.Context, ready func(*Node)) (err error) {
	socket, err := n.listenAPI()
	if err != nil {
		return err
	}
	defer socket.Close()
	peerListeners, err := n.listenPeer()
	defer closeListeners(peerListeners)
	if err != nil {
		return err
	}

	// The notifier and the event log must outlive everything that records events.
	callerCtx, ctx := ctx, context.WithoutCancel(ctx)
	defer n.journal.FlushWithNotificationCursors()
	defer task.Start(ctx, n.notifier.Run)()
	defer n.flushNotifications()
	defer task.Start(ctx, n.journal.Run)()
	ctx, cancel := context.WithCancel(ctx)
	defer n.tasks.Wait()
	defer cancel()
	n.runTasks(ctx, peerListeners)
	n.catchUpWithCluster(callerCtx)
	server := &http.Server{Handler: n.trail.AuditSocketCalls(n.backend().Handler()), ConnContext: audit.WithSocketCredentials, ReadHeaderTimeout: 10 * time.Second, BaseContext: func(net.Listener) context.Context { return ctx }}
	served, limited := make(chan error, 1), api.LimitSocket(server, socket)
	go func() { served <- server.Serve(limited) }()
	n.journal.Record(events.Info, "agent-started", "", fmt.Sprintf("agent %s started, QEMU %s, %s", n.config.Version, n.qemuVersion, n.accelerator().Accel))
	n.alarms.RaiseOrClear(alarmConfiguration, "", n.config.Mistake != "", n.config.Mistake)
	n.recordDirs()
	n.guests.WaitForQEMUAdoption(callerCtx, adoptTimeout)
	close(n.adopted)
	ready(n)
	stopMessage := "the agent stops; guests keep running"
	select {
	case <-callerCtx.Done():
		if n.drainIfHostStopping() {
			stopMessage = "the agent stops, because the host shuts down"
		}
	case <-n.shutdownDone:
		stopMessage = "the agent stops, because this node was shut down"
		n.stopService()
		finishRequests(server)
	case err = <-n.core.FatalErrors():
	case err = <-served:
		served <- nil
	}
	cancel()
	n.jobs.CancelAll()
	_ = server.Close()
	<-served
	n.journal.Record(events.Info, "agent-stopping", "", stopMessage)
	return err
}

// runTasks starts the background goroutines, which run until ctx is done.
func (n *Node) runTasks(ctx context.Context, peerListeners map[string]net.Listener) {
	n.links = lease.NewLinks(ctx, n.members, linkEndpoint{n}, n.log)
	handlers := lease.Handlers{
		Guests: n.guests, Send: n.links.Send, OnNotice: n.onCoreNotice,
		Fence:           func(order ha.Fence) { n.tasks.Go(func() { n.cluster.FencePeer(ctx, order) }) },
		OnClusterChange: func(ha.ClusterConfig) { n.exchange.TriggerSync() },
	}
	n.tasks.Go(func() { n.core.Run(ctx, handlers); n.links.WaitClosed() })
	n.tasks.Go(func() { n.presence.Run(ctx) })
	n.tasks.Go(func() { n.probeKernels(ctx) })
	n.tasks.Go(func() { n.registry.Run(ctx) })
	n.tasks.Go(func() { n.commands.ThirdVotes.Run(ctx) })
	n.tasks.Go(func() { n.cluster.WatchMembers(ctx) })
	n.tasks.Go(func() {
		(&service.Placer{Commands: n.commands, Alarms: n.alarms, Silence: n.presence.Silence}).Run(ctx)
	})
	n.tasks.Go(func() { n.exchange.Run(ctx) })
	n.tasks.Go(func() { n.watchdog.Run(ctx) })
	n.tasks.Go(func() { n.watchAccelerator(ctx) })
	n.tasks.Go(func() { n.host.Capabilities.RefreshPeriodically(ctx) })
	n.tasks.Go(func() { n.guests.Run(ctx) })
	n.tasks.Go(func() { n.cluster.WatchFenceDevice(ctx) })
	n.tasks.Go(func() { n.planner.Run(ctx) })
	n.tasks.Go(func() { n.commands.Autostart(ctx, n.config.BootID) })
	n.tasks.Go(func() { n.alarms.ClearStaleAfterAgentRestart(ctx, n.coreStatus, n.guests.NameOf) })
	n.tasks.Go(func() { n.watchFailoverCapacity(ctx) })
	n.tasks.Go(func() { n.watchMemory(ctx) })
	n.tasks.Go(func() { n.watchSpace(ctx) })
	n.tasks.Go(func() { n.trimGuestLogs(ctx) })
	n.tasks.Go(func() { n.watchBridges(ctx) })
	n.tasks.Go(func() { n.commands.RunDivergedDiskPruning(ctx) })
	n.tasks.Go(func() { n.register.Run(ctx) })
	n.tasks.Go(func() { n.migration.RunPostMigrationCleanup(ctx) })
	n.tasks.Go(func() { n.guests.ExpirePostCopyMemory(ctx) })
	n.tasks.Go(func() { n.snapshotter.Run(ctx) })
	n.tasks.Go(func() { n.backups.Run(ctx) })
	n.tasks.Go(func() { n.backups.RunInstantRestores(ctx) })
	n.tasks.Go(func() { n.commands.RunReplicaVerification(ctx) })
	n.tasks.Go(func() { n.networks.Run(ctx) })
	n.tasks.Go(func() { n.console.Run(ctx) })
	n.tasks.Go(func() { n.trail.Run(ctx) })
	n.tasks.Go(func() { n.balancing.Run(ctx) })
	n.tasks.Go(func() { n.balancing.RunLoadBalancedServices(ctx) })
	n.tasks.Go(func() { watchLoad(ctx, n) })
	n.tasks.Go(func() { n.runPeerListeners(ctx, peerListeners) })
	n.tasks.Go(func() { n.watchPaths(ctx) })
	n.tasks.Go(func() { n.watchPools(ctx) })
	n.tasks.Go(func() { n.holdStorage(ctx) })
	n.tasks.Go(func() { n.uplinks.Run(ctx) })
	n.tasks.Go(func() { n.migration.RunUplinkEvacuation(ctx) })
	if n.config.Metrics != "" {
		server := &metrics.Server{Addr: n.config.Metrics, Source: newMeasures(n).WithCachedStats(), Alarm: func(on bool, text string) { n.alarms.RaiseOrClear("metrics", "", on, text) }, Log: n.log}
		n.tasks.Go(func() { server.Run(ctx) })
	}
}

// adoptTimeout limits how long a starting agent tries to reattach to already running guests before
// it reports that it is ready.
const adoptTimeout = 3 * time.Second

// APISocketPath returns the path of the API socket.
func (n *Node) APISocketPath() string { return n.config.APISocketPath() }

// IsLeaseProtocolResponsive reports whether the goroutine of the lease state machine responds
// within timeout.
func (n *Node) IsLeaseProtocolResponsive(ctx context.Context, timeout time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return n.core.WithLeaseStateMachine(ctx, func(*ha.LeaseCore) {}) == nil
}

// Name returns the node's name.
func (n *Node) Name() string { return n.config.Name }

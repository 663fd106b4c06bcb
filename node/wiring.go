package node

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/backup"
	"vmctl/node/cluster"
	"vmctl/node/fence"
	"vmctl/node/guest"
	"vmctl/node/hostnet"
	"vmctl/node/metrics"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/replica"
	"vmctl/node/run"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/node/web"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/guard"
	"vmctl/vm/hostdev"
)

// wireGuests builds the guest manager and the components that guests depend on.
func (n *Node) wireGuests(ctx context.Context) error {
	program, err := os.Executable()
	if err != nil {
		return fmt.Errorf("find this program: %w", err)
	}
	n.watchdog = fence.NewWatchdog(fence.WatchdogConfig{
		Device: n.config.Watchdog, Socket: filepath.Join(n.config.RuntimeDir, "watchdog.sock"), LogPath: filepath.Join(n.config.StateDir, "watchdog.log"),
		VmctlBinaryPath: program, Alarm: func(on bool, text string) { n.alarms.RaiseOrClear("watchdog", "", on, text) }, LeaseDuration: n.core.LeaseDuration, Log: n.log,
	})
	place := vm.QEMUCompatCheckEnv{Host: n.host, RuntimeDir: n.config.RuntimeDir, RAMDir: n.config.RAMDir}
	if err := vm.RemoveStaleCompatCheckFiles(place); err != nil {
		n.log.Warn("cannot remove the test files of an earlier agent", "error", err)
	}
	installed := vm.NewInstalledQEMU(n.host.QEMU)
	n.starts = vm.NewQEMUDryRunChecker(place, installed)
	n.platform = vm.NewPlatform(program, guard.DetectLauncher(ctx), n.log)
	if n.platform.DirtyPageMode, err = dirtyTrackingSelector(n.config.DirtyTracking); err != nil {
		return err
	}
	n.platform.Jail, n.platform.JailPaths = n.config.Jail == nil || *n.config.Jail, n.config.JailPaths
	n.platform.LocateDevice = func(uuid, name string) (hostdev.Location, error) { return n.commands.LocateGuestDevice(uuid, name) }
	n.snapshots = snapshot.NewLocalStore(filepath.Join(n.config.StateDir, "snapshots"))
	runner := &run.Runner{
		Host: n.host, Platform: n.platform, Core: n.core, Journal: n.journal, Log: n.log,
		WatchGuard: n.watchdog.WatchGuard, UsedDisks: func(except string) []string { return n.guests.UsedDiskPaths(except) },
	}
	host := &guest.NodeDeps{
		Name: n.config.Name, RAMDir: n.config.RAMDir, DB: n.db, Core: n.core, Planner: n.planner, Journal: n.journal, Alarms: n.alarms, Runner: runner,
		IsShuttingDown: n.isShuttingDown, CheckPeerAcceptsGuests: n.peer.CheckAcceptsGuests, Snapshots: n.snapshots, DiskTimeout: n.config.DiskTimeout,
		OpenBackupStore: func(ctx context.Context, place string) (*snapshot.Store, error) {
			return n.backups.OpenTargetStore(ctx, place)
		},
		RestoreLatestSnapshot: func(id string, before time.Time) {
			n.tasks.Go(func() { n.snapshotter.RollBackCrashedGuest(ctx, id, before) })
		},
		State: state.NodeDeps{
			Name: n.config.Name, Layout: n.layout, DB: n.db, Pools: n.pools, Log: n.log, OnRenamed: n.alarms.RenameGuest, IsGrown: n.members.IsGrown,
			OnRecordWritten: func() { n.exchange.TriggerSync(); n.updateProbeTargets() },
		},
		Secondary: &replication.SecondaryService{
			Runner: runner, Pools: n.pools, Journal: n.journal, RAMDir: n.config.RAMDir, Compat: replication.NewQEMUCompatStateLoader(place, installed), NotifyPeer: n.exchange.TriggerSync, NotifyNode: n.exchange.TriggerSyncWith,
			UnreachableSince: func(node string) time.Time { return n.presence.Of(node).LastContactLossTime(time.Now()) }, LastSeen: n.lastSeen,
			UplinkedBridges: func(node string) []string { peerInfo, _ := n.exchange.PeerInfo(node); return peerInfo.UplinkedBridges },
			SpareMemory:     func(g *state.Guest) int64 { return n.guests.SpareBytesForReplicaRAM(n.budget, g) },
			FindSecondary:   func(id string) *replication.Secondary { return n.guests.SecondaryOf(id) },
			PartnerOf:       n.members.PartnerOf,
			Dial:            n.members.DialBulk, UnmountedMountPoint: disk.MissingFstabMount, LeaseStatus: n.core.GuestStatus,
			DialAnyPath: n.members.Dial, IsReachable: n.core.IsReachable, PowerOffPeer: n.storageFence(),
		},
		Primary: &replication.PrimaryDeps{
			Runner: runner, Pools: n.pools, DB: n.db, Journal: n.journal, Alarms: n.alarms, Peer: cluster.PeerLink{Members: n.members, RecordSyncer: n.exchange, LeaseDriver: n.core},
			Compat: replication.NewQEMUCompatChecker(installed), CompatCheckEnv: place, BandwidthArbiter: replica.NewBandwidthArbiter(), PauseSerializer: checkpoint.NewGuestPauseSerializer(runtime.NumCPU()),
			SpareMemory: func(g *state.Guest) int64 { return guest.SpareBytesForRAMCopy(n.budget, g) }, IsShuttingDown: func() bool { return n.guests.IsAgentStopping() }, RPOLimit: n.config.Thresholds.MaxCheckpointAge,
		},
	}
	n.guests = guest.NewManager(host)
	return nil
}

// layout returns the file paths of the guest with the given ID.
func (n *Node) layout(id string) vm.Layout {
	return vm.NewLayout(n.config.StateDir, n.config.RuntimeDir, n.config.RAMDir, id)
}

// wireServices builds the services behind the API.
func (n *Node) wireServices() {
	space := &service.DiskSpaceTracker{Node: n.config.Name, StateDir: n.config.StateDir, Guests: n.guests, LastSeen: n.lastSeen}
	n.commands = &service.GuestCommands{
		Jobs: &n.jobs, Space: space, Uplinks: n.uplinks, Pools: n.pools, HasFenceDevice: n.config.Fence != nil,
		Node: n.config.Name, StateDir: n.config.StateDir, RAMDir: n.config.RAMDir, Host: n.host, Accel: n.waitForAccelerator, Memory: n.memory, CheckpointRAMBudget: n.budget, DivergedPolicy: n.divergedPolicy,
		DryRunChecker: n.starts, CheckHostPrerequisites: n.platform.CheckPrerequisites,
		DB: n.db, Log: n.log, Journal: n.journal, Members: n.members, RecordSyncer: n.exchange, Peer: n.peer, Self: n.self, Core: n.core,
		Planner: n.planner, Guests: n.guests, NodeStatus: n.describe, PeerClient: n.peerClient,
	}
	n.snapshotter = &backup.SnapshotManager{Commands: n.commands, LocalStore: n.snapshots, QEMUVersion: n.qemuVersion,
		Peer: snapshotSharing{n}.peer(), Alarms: n.alarms,
	}
	n.backups = &backup.Manager{Commands: n.commands, Snapshots: n.snapshotter, Alarms: n.alarms, Catalog: &backup.Catalog{DB: n.db, TriggerPeerSync: n.exchange.TriggerSync}}
	n.commands.BackupStatus = n.backups.GuestBackupStatus
	n.migration = &service.Migrator{Commands: n.commands}
	n.register = &service.OrphanedGuestRegistrar{Commands: n.commands, Alarms: n.alarms}
	n.cluster = &service.Cluster{
		Node: n.config.Name, Log: n.log, Journal: n.journal, Alarms: n.alarms, Members: n.members, RecordSyncer: n.exchange, Peer: n.peer, Self: n.self,
		Core: n.core, Guests: n.guests, Fence: n.config.Fence, Watchdog: n.watchdog.DevicePath, NodeStatus: n.describe, LockAdmission: n.commands.LockAdmission, AdmissionState: n.commands.AdmissionInput, ReloadLeaseCore: n.loadCore, PeerClient: n.peerClient,
	}
	n.cluster.DescribeSelf = func(m *api.Member) {
		m.Version, m.QEMU, m.Console = n.config.Version, n.qemuVersion, n.console.Status()
	}
	n.commands.Cluster, n.cluster.FetchSoleSnapshots = n.cluster, n.snapshotter.FetchSoleCopies
	n.networks = &hostnet.PrivateNetworkTunnels{Peers: n.members.Peers, Dial: n.members.Dial, Log: n.log, GuestSpecs: func() (specs []vm.Spec) {
		for _, g := range n.guests.List() {
			if spec := g.Spec(); slices.ContainsFunc(spec.NICs, func(n vm.NIC) bool { return n.Network != "" }) {
				specs = append(specs, spec)
			}
		}
		return specs
	}}
	n.images = &service.ImageCache{DownloadCache: &disk.ImageDownloadCache{Dir: filepath.Join(n.config.StateDir, "images")}}
	n.trail = newAuditTrail(n)
	n.console = newWebConsole(n)
	n.balancing = &service.Balancer{Commands: n.commands, Agent: api.NewClient(n.APISocketPath()), Alarms: n.alarms, Thresholds: n.config.Thresholds.BalancerThresholds()}
	n.history = &metrics.LoadHistoryRecorder{Path: filepath.Join(n.config.StateDir, "history.db"), Source: newMeasures(n), Others: newMeasures(n), Log: n.log}
}

func newWebConsole(n *Node) *web.Server {
	record := n.trail.RecordWebConsoleEvent
	host, _, _ := net.SplitHostPort(n.config.Advertise.Last()) // the first may be a direct cable, which no browser reaches
	return &web.Server{
		Authenticator: web.NewAuthenticator(n.db, n.shareAccounts, record), Options: records.Settings[api.ConsoleOptions]{DB: n.db, Kind: "console"},
		Socket: n.APISocketPath(), CertificateDir: n.config.StateDir, Host: host, RecordEvent: record, Audit: n.trail, OnStatusChange: n.exchange.TriggerSync, Alarm: func(on bool, text string) { n.alarms.RaiseOrClear("console", "", on, text) }, Log: n.log,
	}
}

// shareAccounts waits briefly for the peer to learn of a change, because a new token may be used there at once.
func (n *Node) shareAccounts() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	if len(n.commands.SyncWithPeers(ctx)) < len(n.members.Peers()) {
		n.exchange.TriggerSync()
	}
}

package guest

import (
	"context"
	"log/slog"
	"time"

	"vmctl/ha/scheduler"
	"vmctl/node/events"
	"vmctl/node/lease"
	"vmctl/node/pool"
	"vmctl/node/replication"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/snapshot"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/guard"
	"vmctl/vm/host"
	"vmctl/vm/specs"
)

// NodeDeps holds the dependencies that all guests of a node share.
type NodeDeps struct {
	Name                         string
	StateDir, RuntimeDir, RAMDir string
	// DiskTimeout is how long a disk request may hang before the disk counts as failed. Zero means DefaultDiskTimeout.
	DiskTimeout time.Duration
	// RPOLimit returns the checkpoint age above which a guest with the given checkpoint interval raises an alarm.
	RPOLimit func(guest string, interval time.Duration) time.Duration

	Host      vm.Host
	Platform  vm.Platform
	QEMU      *vm.InstalledQEMU
	RAMBudget *host.CheckpointRAMBudget
	Pools     *pool.Manager
	Snapshots *snapshot.LocalStore

	DB      *store.DB
	Log     *slog.Logger
	Journal *events.Journal
	Alarms  *events.Alarms

	Core    *lease.Driver
	Peers   Peers
	Planner StartPlannerEventSink
	Agent   Agent
	// StartGate is not called before Load. If it is nil, every guest may start.
	StartGate func() StartGate
	// WatchGuard registers a guard with the host's watchdog until the returned function is called.
	WatchGuard func(guard.LaunchConfig) (unregister func())
	// PowerOffPeer returns nil once the fence device confirms that the other node of the pair is off. It is nil
	// without a device.
	PowerOffPeer func(context.Context) error
}

// Peers is what guests need of the other nodes. *cluster.Peers implements it.
type Peers interface {
	state.Peers
	replication.Peers
	// Names returns the other nodes.
	Names() []string
	// Offer returns what this host has for its guests.
	Offer() specs.Offer
	// CheckAcceptsGuests returns an error if the named node, by its last known state, does not accept guests.
	CheckAcceptsGuests(node string) error
}

// StartPlannerEventSink receives guest events and decides when guests are started.
type StartPlannerEventSink interface{ Submit(scheduler.Event) }

// Agent is what guests need of the agent that runs them. Most of that is built on top of the Manager.
type Agent interface {
	// IsNodeShuttingDown reports whether this node is being shut down, in which case no guest is started.
	IsNodeShuttingDown() bool
	// OnRecordWritten is called after this node has changed a guest record. It must not block.
	OnRecordWritten()
	// OnDiskWrite is called for each write to a replicated disk or a replica. It must not block.
	OnDiskWrite()
	// OpenBackupStore opens the snapshot store of a backup target.
	OpenBackupStore(ctx context.Context, target string) (*snapshot.Store, error)
	// RestoreLatestSnapshot restores a stopped guest from its latest snapshot in the background. If the time
	// before is not zero, only snapshots taken earlier are considered.
	RestoreLatestSnapshot(uuid string, before time.Time)
	// AdmitResumeOnPartner fails if a guest that has crashed may not move to its partner.
	AdmitResumeOnPartner(ctx context.Context, uuid string) error
}

// localNode is what all guests of a Manager share.
type localNode struct {
	NodeDeps
	guests      *Manager
	runner      *run.Runner
	replication *replication.Service
	state       state.NodeDeps

	sharedBlocks disk.SharedBlocks
}

// Pools returns the pools of this host.
func (a *Manager) Pools() *pool.Manager { return a.host.Pools }

// NewManager returns an empty Manager. Call Load to populate it.
func NewManager(deps NodeDeps) *Manager {
	a := &Manager{byID: map[string]*Guest{}, cleaning: map[string]*Guest{}, added: make(chan struct{}, 1)}
	a.host = &localNode{NodeDeps: deps, guests: a}
	a.host.runner = &run.Runner{
		Host: deps.Host, Platform: deps.Platform, Core: deps.Core, Journal: deps.Journal, Log: deps.Log,
		WatchGuard: deps.WatchGuard, UsedDisks: a.UsedDiskPaths,
	}
	a.host.replication = replication.NewService(replication.NodeDeps{
		RuntimeDir: deps.RuntimeDir, RAMDir: deps.RAMDir, DB: deps.DB, Journal: deps.Journal, Alarms: deps.Alarms,
		Pools: deps.Pools, Runner: a.host.runner, QEMU: deps.QEMU, Peers: deps.Peers, Guests: a, Leases: deps.Core,
		RPOLimit: deps.RPOLimit, PowerOffPeer: deps.PowerOffPeer,
	})
	a.host.state = state.NodeDeps{
		Name: deps.Name, Boot: deps.Platform.Boot, DB: deps.DB, Log: deps.Log, Pools: deps.Pools, Alarms: deps.Alarms, Peers: deps.Peers,
		Layout:          func(id string) vm.Layout { return vm.NewLayout(deps.StateDir, deps.RuntimeDir, deps.RAMDir, id) },
		OnRecordWritten: func() { deps.Agent.OnRecordWritten() },
		OnDiskWrite:     func() { deps.Agent.OnDiskWrite() },
	}
	return a
}

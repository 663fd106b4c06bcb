package replication

import (
	"context"
	"net"
	"runtime"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/pool"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/replica"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// Peers is what replication needs of the other nodes. *cluster.Peers implements it, and describes each method.
type Peers interface {
	PartnerOf(uuid string) string
	Info(node string) cluster.NodeInfo

	IsReachable(node string) bool
	LastSeen(node string) time.Time
	UnreachableSince(node string) time.Time

	Dial(ctx context.Context, node, purpose, guest string, opts wire.Options) (*wire.Conn, error)
	DialBulk(ctx context.Context, node, purpose, guest string, opts wire.Options) (*wire.Conn, error)
	HasBetterPath(node string, remote net.Addr) bool

	SyncWith(ctx context.Context, node string) error
	TriggerSync()
	TriggerSyncWith(node string)
}

// Guests is what replication needs to know about all guests of this node.
type Guests interface {
	// SecondaryOf returns the secondary of a guest, or nil if the guest is unknown.
	SecondaryOf(uuid string) *Secondary
	// SpareBytesForRAMCopy returns how many bytes of RAM this host can spare for a running guest's dirty pages.
	SpareBytesForRAMCopy(g *state.Guest) int64
	// SpareBytesForReplicaRAM returns how many more bytes a replica's memory image may use on this host.
	SpareBytesForReplicaRAM(g *state.Guest) int64
	// IsAgentStopping reports whether the agent is stopping. Alarms then stay raised for the next agent.
	IsAgentStopping() bool
}

// Leases reports what the lease core knows about a guest. *lease.Driver implements it.
type Leases interface {
	GuestStatus(ctx context.Context, uuid string) (ha.LeaseCoreStatus, error)
}

// NodeDeps holds the dependencies of a Service.
type NodeDeps struct {
	RuntimeDir, RAMDir string

	DB      *store.DB
	Journal *events.Journal
	Alarms  *events.Alarms
	Pools   *pool.Manager
	Runner  *run.Runner
	QEMU    *vm.InstalledQEMU
	Peers   Peers
	Guests  Guests
	Leases  Leases
	// RPOLimit returns the checkpoint age above which a guest with the given checkpoint interval raises an alarm.
	RPOLimit func(guest string, interval time.Duration) time.Duration
	// PowerOffPeer returns nil once the fence device confirms that the other node of the pair is off. It is nil
	// without a device.
	PowerOffPeer func(context.Context) error
}

// Service holds what all primaries and secondaries of a node share, and serves the replication connections of other nodes.
type Service struct {
	NodeDeps

	compatEnv     vm.QEMUCompatCheckEnv
	compatChecker *compatChecker
	compatLoader  *compatLoader
	bandwidth     *replica.BandwidthArbiter        // shares the network among guests
	pauses        *checkpoint.GuestPauseSerializer // staggers the guests' pauses
	// unmountedMountPoint returns the mount point of the file system that should contain path if that file
	// system is not mounted, and "" otherwise.
	unmountedMountPoint func(path string) string
}

// NewService returns the Service of a node.
func NewService(deps NodeDeps) *Service {
	env := vm.QEMUCompatCheckEnv{Host: deps.Runner.Host, RuntimeDir: deps.RuntimeDir, RAMDir: deps.RAMDir}
	return &Service{
		NodeDeps:            deps,
		compatEnv:           env,
		compatChecker:       newCompatChecker(deps.QEMU),
		compatLoader:        newCompatLoader(env, deps.QEMU),
		bandwidth:           replica.NewBandwidthArbiter(),
		pauses:              checkpoint.NewGuestPauseSerializer(runtime.NumCPU()),
		unmountedMountPoint: disk.MissingFstabMount,
	}
}

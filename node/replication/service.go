package replication

import (
	"context"
	"fmt"
	"net"
	"runtime"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/replica"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/node/transport"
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
	// UnreservedBytes returns the spare memory that no guest other than g is entitled to.
	UnreservedBytes(g *state.Guest) int64
	SpendSpareBytes(bytes int64)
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
	resyncs       resyncOrder

	refusedUnencrypted sync.Map // records.OpenReplicaRequest by UUID; see checkStaysEncrypted
}

// NewService returns the Service of a node.
func NewService(deps NodeDeps) *Service {
	env := vm.QEMUCompatCheckEnv{Host: deps.Runner.Host, RuntimeDir: deps.RuntimeDir, RAMDir: deps.RAMDir, StartTrial: deps.Runner.Platform.StartTrial}
	return &Service{
		NodeDeps:      deps,
		compatEnv:     env,
		compatChecker: newCompatChecker(deps.QEMU),
		compatLoader:  newCompatLoader(env, deps.QEMU),
		bandwidth:     replica.NewBandwidthArbiter(),
		pauses:        checkpoint.NewGuestPauseSerializer(runtime.NumCPU()),
	}
}

// Handlers returns the handlers for connections from other nodes, keyed by purpose.
func (h *Service) Handlers() map[string]transport.ConnHandler {
	return map[string]transport.ConnHandler{
		records.PurposeDisks:        h.streamHandler((*checkpoint.Replica).ReceiveDiskWrites),
		records.PurposeCheckpoint:   h.streamHandler((*checkpoint.Replica).ReceiveCheckpoints),
		records.PurposeAddedDisk:    h.serveAddedDisk,
		records.PurposeBoot:         h.serveBoot,
		records.PurposeCompatCheck:  h.serveCompatCheck,
		records.PurposePostCopy:     h.servePostCopy,
		records.PurposePages:        h.servePages,
		records.PurposeReplicaCheck: h.serveReplicaCheck,
		records.PurposeRelease:      h.serveRelease,
	}
}

// lookup returns the secondary of the guest that hello names. For an unknown guest it schedules a
// sync and refuses the connection.
func (h *Service) lookup(hello wire.Hello) (*Secondary, error) {
	if s := h.Guests.SecondaryOf(hello.Guest); s != nil {
		return s, nil
	}
	h.Peers.TriggerSync()
	return nil, refuse(model.NotFound, "this node does not know the guest yet")
}

func refuse(code model.Code, format string, args ...any) error {
	return &wire.RefusedError{Code: string(code), Message: fmt.Sprintf(format, args...)}
}

// streamHandler returns a handler that prepares the replica and then calls serve to apply the
// owner's disk writes or checkpoints.
func (h *Service) streamHandler(serve func(*checkpoint.Replica, context.Context, checkpoint.Stream) error) transport.ConnHandler {
	return func(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
		conn.SetTimeouts(0, 10*time.Second)
		var request records.OpenReplicaRequest
		var replica *checkpoint.Replica
		name, end := hello.Guest, func() {}
		defer func() { end() }()
		err := transport.ServeCall(conn, &request, func() (any, error) {
			s, err := h.lookup(hello)
			if err != nil {
				return nil, err
			}
			name = s.guest.Name()
			prepare := s.prepare
			if request.Seed {
				prepare, end = s.prepareSeed, s.seeding.begin()
			}
			if replica, err = prepare(ctx, ha.NodeID(hello.Node), request); err != nil {
				return nil, err
			}
			if hello.Purpose == records.PurposeCheckpoint {
				s.Standby.expectFirstCheckpoint(ctx, replica)
			}
			if hello.Purpose != records.PurposeDisks || request.Grow {
				return records.OpenReplicaResponse{}, nil
			}
			if err := s.dropObsoleteCheckpoint(ctx, replica); err != nil {
				return nil, err
			}
			return describeForStream(replica)
		})
		if err == nil && hello.Purpose == records.PurposeDisks && len(request.Disks) == 0 {
			return
		}
		if err == nil && !request.Grow {
			err = serve(replica, ctx, conn)
		}
		h.Runner.Log.Info("replication stream ended", "vm", name, "purpose", hello.Purpose, "reason", err)
	}
}

// describeForStream prepares a replica for a stream of disk writes, and returns the answer to the owner's request.
func describeForStream(replica *checkpoint.Replica) (records.OpenReplicaResponse, error) {
	info, err := replica.PrepareDiskHandshake()
	return records.OpenReplicaResponse{Replica: info.Replica, Ledger: info.Ledger}, err
}

func (h *Service) qemuImg(g *state.Guest) disk.QEMUImg { return vm.QEMUImgFor(h.Runner.Host, g.Layout) }

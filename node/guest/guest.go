package guest

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/ha/scheduler"
	"vmctl/node/model"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm/specs"
)

// Guest is one guest as seen from this node. Its goroutine (reconcile) owns the guest's processes
// and files. Other goroutines make requests by updating the state.
type Guest struct {
	*state.Guest
	Operations *Operations
	Secondary  *replication.Secondary // replication role while another node owns the guest
	Primary    *replication.Primary   // replication role while this node owns the guest

	// CopyBytes is how much disk space the guest's last change of pair needed on the new partner.
	CopyBytes atomic.Int64

	host             *localNode
	steps            stepLock
	removal          model.Removal  // the files that the guest's removal deleted and left; set by clean
	cleaned          chan struct{}  // closed when the cleanup of a removed guest has finished
	probed           chan struct{}  // closed after the check for a QEMU process that a previous agent left
	leaseRecordStale chan struct{}  // asks maintainLeaseRecord to check the lease record; capacity 1
	intactImages     sync.Map       // by disk, the change token of the last qcow2 image that checkMetadata has passed
	lastMetadata     metadataInputs // what the guest's metadata file was last written from; guarded by WithRecordWritesBlocked

	// Only the guest's goroutine writes these fields.
	markProbed        func()                       // closes probed
	attempt           *scheduler.AttemptGuestStart // the current or last start attempt
	fastFailoverEpoch uint64                       // the epoch of the last fast failover to this node
	oldCopyEndsAt     time.Time                    // when the lease of the copy that it replaced has expired
	storageLostAt     time.Time                    // since when only the partner has had the shared storage of a guest that is due to boot
	retainedAt        time.Time                    // when QEMU's RAM file and taps were kept for a snapshot restore, or zero
	retainedTaps      specs.Spec                   // spec of those taps

	waitsAtGate atomic.Bool
	bootedAt    atomic.Pointer[time.Time] // nil until this agent boots the guest
	bounces     bounceLimiter

	abandonedShutdown atomic.Pointer[state.Machine] // the QEMU whose shutdown was requested, but not waited for
}

// NewGuestFromRecord returns a Guest with the given stored state. The Manager does not know the guest until it is passed to Add.
func (a *Manager) NewGuestFromRecord(uuid string, record records.Guest, local records.LocalState) *Guest {
	return a.newGuest(uuid, record, local, nil)
}

// newGuest also takes the operations that the previous agent has left.
func (a *Manager) newGuest(uuid string, record records.Guest, local records.LocalState, interrupted operation.List) *Guest {
	s := state.New(a.host.state, uuid, record, local, plannerObserver(a.host.Planner, uuid))
	g := &Guest{
		Guest:            s,
		Secondary:        replication.NewSecondary(a.host.replication, s),
		Primary:          replication.NewPrimary(a.host.replication, s),
		host:             a.host,
		bounces:          bounceLimiter{runtimeDir: s.Layout.Runtime},
		cleaned:          make(chan struct{}),
		probed:           make(chan struct{}),
		leaseRecordStale: make(chan struct{}, 1),
	}
	g.Operations = &Operations{
		guest: s, steps: &g.steps, peers: a.host.Peers, pools: a.host.Pools, journal: a.host.Journal, agent: a, interrupted: interrupted,
	}
	return g
}

var errYielded = errors.New("another node is now the owner of the guest")

// reconcile is the guest's goroutine. It runs the guest while this node is the owner, and maintains
// the guest's replica otherwise, until ctx is done or the guest is removed.
func (g *Guest) reconcile(ctx context.Context, onRemoved func(*Guest)) {
	g.Secondary.DropMemory()
	defer g.Secondary.DropMemory()
	defer g.Secondary.Close()
	defer g.Secondary.Standby.Stop("the agent stops")
	g.markProbed = sync.OnceFunc(func() {
		close(g.probed)
		g.FinishLeftoverQEMUCheck()
	})
	defer g.markProbed()
	for ctx.Err() == nil {
		st := g.State()
		switch {
		case st.Lifecycle() == state.Removed:
			g.clean(ctx, onRemoved)
			return
		case st.IsOwner():
			g.runAsOwner(ctx)
		default:
			g.runAsSecondary(ctx)
		}
	}
}

// roleContext returns a context that lasts while this node keeps its role: the guest's owner if
// owner is true, and its secondary otherwise. The context is canceled with errYielded when the role
// changes or the guest is removed. The caller must call the returned function.
func (g *Guest) roleContext(ctx context.Context, owner bool) (context.Context, func()) {
	roleCtx, cancel := context.WithCancelCause(ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		err := g.Await(roleCtx, func(s *state.State) bool { return s.Removed() || s.IsOwner() != owner })
		if err == nil {
			cancel(errYielded)
		}
	}()
	return roleCtx, func() { cancel(nil); <-done }
}

// runAsSecondary maintains the guest's replica for as long as this node does not own the guest.
func (g *Guest) runAsSecondary(ctx context.Context) {
	roleCtx, endRole := g.roleContext(ctx, false)
	defer endRole()
	reason := fmt.Sprintf("node %s owns the guest now", g.OwnerName())
	if g.State().Owner() == "" {
		reason = "this node is not known to own the guest"
	}
	if g.killLeftover(roleCtx, reason); roleCtx.Err() == nil {
		g.Primary.RecordUnobservedQEMUExit()
	}
	if now := g.State(); now.LocalState().Prepared != 0 && now.Replica() == nil { // no move of the replica can have begun yet
		if err := g.DeleteUnusedDiskFiles(); err != nil {
			g.Log.Warn("cannot delete the files that an interrupted move of the replica has left", "error", err)
		}
	}
	g.markProbed()
	g.cleanUpAsFormerOwner(roleCtx)
	defer task.Start(roleCtx, g.alarmUntilResynced)()
	g.Secondary.Run(roleCtx)
}

// CleanupDone returns a channel that is closed when the cleanup of a removed guest has finished.
func (g *Guest) CleanupDone() <-chan struct{} { return g.cleaned }

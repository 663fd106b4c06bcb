package guest

import (
	"context"
	"errors"
	"fmt"

	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/state"
	"vmctl/node/task"
)

// Guest is one guest as seen from this node. Its goroutine (reconcile) owns the guest's processes
// and files. Other goroutines make requests by updating the state.
//
// Each part has its own state, and knows the guest's shared state, but not the Guest. parts.go builds them.
type Guest struct {
	*state.Guest
	Secondary *replication.Secondary // replication role while another node owns the guest
	Primary   *replication.Primary   // replication role while this node owns the guest

	Operations *Operations
	Lease      *LeaseRecord
	Seat       *SeatChanger
	Gate       *SiteGate
	Metadata   *MetadataFile

	Images        *Images
	RemovedDisks  *RemovedDisks
	Space         *SpaceAdvisor
	Replica       *ReplicaKeeper
	diskFailover  *diskFailover
	sharedStorage *sharedStorage

	Power      *Power
	Hardware   *Hardware
	Restorer   *SnapshotRestorer
	Switchover *Switchover
	Takeover   *Takeover

	adopter    *adopter
	Starter    *Starter
	supervisor *supervisor
	Removal    *Removal

	steps stepLock
}

// NewGuestFromRecord returns a Guest with the given stored state. The Manager does not know the guest until it is passed to Add.
func (a *Manager) NewGuestFromRecord(uuid string, record records.Guest, local records.LocalState) *Guest {
	return a.newGuest(uuid, record, local, nil)
}

var errYielded = errors.New("another node is now the owner of the guest")

// reconcile is the guest's goroutine. It runs the guest while this node is the owner, and maintains
// the guest's replica otherwise, until ctx is done or the guest is removed.
func (g *Guest) reconcile(ctx context.Context, onRemoved func(*Guest)) {
	g.Secondary.DropMemory()
	defer g.Secondary.DropMemory()
	defer g.Secondary.Close()
	defer g.Secondary.Standby.Stop("the agent stops")
	defer g.adopter.markProbed()
	for ctx.Err() == nil {
		st := g.State()
		switch {
		case st.Lifecycle() == state.Removed:
			g.Removal.clean(ctx, func() { onRemoved(g) })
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
	g.adopter.killLeftover(roleCtx, reason)
	if roleCtx.Err() == nil {
		g.Primary.RecordUnobservedQEMUExit()
	}
	if err := g.Restorer.finishPatches(); err != nil {
		g.Log.Error("cannot finish a restore that was interrupted", "error", err)
	}
	if now := g.State(); now.LocalState().Prepared != 0 && now.Replica() == nil { // no move of the replica can have begun yet
		if err := g.DeleteUnusedDiskFiles(); err != nil {
			g.Log.Warn("cannot delete the files that an interrupted move of the replica has left", "error", err)
		}
	}
	g.adopter.markProbed()
	g.Operations.cleanUpAsFormerOwner(roleCtx, g.RemovedDisks)
	defer task.Start(roleCtx, g.diskFailover.alarmUntilResynced)()
	g.Secondary.Run(roleCtx)
}

// runAsOwner keeps the guest in its desired state for as long as this node owns the guest.
func (g *Guest) runAsOwner(ctx context.Context) {
	roleCtx, endRole := g.roleContext(ctx, true)
	defer endRole()
	defer g.Secondary.Standby.Stop("this node owns the guest")
	if waitForFailoverState(roleCtx, g.Guest) != nil {
		return
	}
	g.Secondary.OnBecameOwner()
	if err := g.RecordUserSuppliedDiskFiles(); err != nil {
		g.Log.Error("cannot record the path= files; the disks will not return to them after a migration", "error", err)
	}
	if err := g.RemovedDisks.KeepRemovedDisksIfIdle(roleCtx); err != nil { // a migration or removal tries again
		g.Log.Error("cannot finish the removal of a disk", "error", err)
	}
	defer g.Power.clearStartAlarm() // starting the guest is now up to the next owner
	defer g.Restorer.cleanUpRetained()
	for roleCtx.Err() == nil {
		m, err := g.Starter.bringUp(roleCtx)
		if err != nil {
			g.AbortStart()
			if roleCtx.Err() != nil || errors.Is(err, errYielded) {
				return
			}
			g.Starter.handleStartError(err)
			g.Starter.paceRetry(roleCtx)
			continue
		}
		g.supervisor.supervise(roleCtx, m, g.Starter.lastStart(), g.Power)
	}
}

// waitForFailoverState waits until this node, which has just become the guest's owner, knows
// whether it must promote its replica. The wait is needed because the change of owner is reported
// shortly before the failover that caused it.
func waitForFailoverState(ctx context.Context, g *state.Guest) error {
	return g.Await(ctx, func(s *state.State) bool {
		return s.Replica() == nil || s.PendingFailover() != nil || s.LeaseDeadline() != 0
	})
}

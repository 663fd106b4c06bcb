package guest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/state"
	"vmctl/vm/wait"
)

// takeoverRetryDelay is the time between two requests for a stopped guest whose owner's lease may still be valid.
const takeoverRetryDelay = 250 * time.Millisecond

// Takeover makes this node the owner of a stopped guest whose owner does not answer.
type Takeover struct {
	guest     *state.Guest
	lease     leaseClient
	secondary takeoverPreparer
	core      leaseStatusReader
	peers     recordSyncer
	journal   *events.Journal
}

// takeoverPreparer is what a Takeover needs of *replication.Secondary.
type takeoverPreparer interface {
	PrepareStoppedTakeover(ctx context.Context) (epoch uint64, _ error)
}

// TakeoverNode returns the node that has the replica of a stopped, protected guest whose owner does not answer, unless that
// node does not answer either. It returns "" for any other guest.
func (tk *Takeover) TakeoverNode(ctx context.Context) string {
	g := tk.guest
	now, node := g.State(), g.NodeName()
	if now.IsOwner() || now.Owner() == "" || now.ShouldRun() || !g.HasConfiguredProtection() || tk.peers.IsReachable(now.OwnerName()) {
		return ""
	}
	if status, err := tk.core.GuestStatus(ctx, g.ID); err == nil && len(status.Guests) == 1 && status.Guests[0].NextStandby != "" {
		node = string(status.Guests[0].NextStandby) // the owner has failed in a change of pair
	} else if p := now.Record().Placement; now.IsUnseated() && p != nil {
		node = p.Partner
	}
	if node == g.NodeName() && now.IsUnseated() || node != g.NodeName() && !tk.peers.IsReachable(node) {
		return ""
	}
	return node
}

// IsPossibleHere reports whether a command would move a stopped guest from its lost owner to this node.
func (tk *Takeover) IsPossibleHere(ctx context.Context) bool {
	g := tk.guest
	now := g.State()
	if tk.TakeoverNode(ctx) != g.NodeName() || !now.PromotableCopy() {
		return false
	}

	core, err := tk.core.GuestStatus(ctx, g.ID)
	return err == nil && len(core.Guests) == 1 && !NeedsPromotionIfStopped(core, core.Guests[0])
}

// AskThirdVote lets IsPossibleHere know whether the lost owner of a stopped guest has outdated the replica at the third vote alone.
func (tk *Takeover) AskThirdVote(ctx context.Context) error {
	if tk.TakeoverNode(ctx) != tk.guest.NodeName() {
		return nil
	}
	return tk.lease.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.QueryStopped{ID: id, Guest: guest} })
}

// NeedsPromotionIfStopped reports whether the lease core would refuse to take a stopped guest over, however long its owner is silent.
func NeedsPromotionIfStopped(core ha.LeaseCoreStatus, guest ha.GuestStatus) bool {
	hasMissedStop := guest.Run // this node has learned of it through a third one
	return hasMissedStop || guest.Outdated || guest.Arbiter == "" || slices.Contains(core.Alarms, ha.AlarmStatus{Kind: ha.AlarmWitnessLost})
}

// TakeOverIfStopped makes this node the owner of a stopped, protected guest whose owner does not answer. It does nothing for
// any other guest, or if the owner returns. cause says in the event log who needs the guest.
func (tk *Takeover) TakeOverIfStopped(ctx context.Context, cause string) error {
	g := tk.guest
	status, err := tk.core.GuestStatus(ctx, g.ID)
	if err != nil || len(status.Guests) == 0 || status.Guests[0].Run || status.Guests[0].Level == ha.LevelNone {
		return err
	}
	owner := g.OwnerName()
	giveUpAt := time.Now().Add(2*time.Duration(status.FailureTimeout) + status.Cluster.FenceDelay)
	for !g.IsOwner() {
		if tk.peers.IsReachable(owner) {
			return nil
		}
		err := tk.requestTakeover(ctx)
		var refusal *model.Error
		switch {
		case err == nil:
			tk.journal.Record(events.Info, "takeover-requested", g.Name(),
				fmt.Sprintf("this node takes the stopped guest %s over from node %s, which does not answer: %s", g.Name(), owner, cause))
			return tk.AwaitStoppedTakeover(ctx)
		case !errors.As(err, &refusal) || refusal.Code != model.Conflict || time.Now().After(giveUpAt) || !wait.Sleep(ctx, takeoverRetryDelay):
			return err
		}
	}
	return tk.AwaitStoppedTakeover(ctx)
}

func (tk *Takeover) requestTakeover(ctx context.Context) error {
	epoch, err := tk.secondary.PrepareStoppedTakeover(ctx)
	if err != nil {
		return err
	}
	return tk.lease.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event {
		return ha.TakeOverStopped{ID: id, Guest: guest, Epoch: epoch}
	})
}

// AwaitStoppedTakeover waits until the replica of a stopped guest that this node has just got has become the guest's disks.
func (tk *Takeover) AwaitStoppedTakeover(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, StartTimeout, errors.New("its replica has not been promoted yet"))
	defer cancel()
	var failure string
	err := tk.guest.Await(ctx, func(s *state.State) bool {
		if !s.IsOwner() || s.ShouldRun() && s.Record().Epoch == s.Epoch() {
			return true
		}
		if s.PendingFailover() != nil {
			failure = s.FailureReason()
			return failure != ""
		}
		return s.Replica() == nil || s.LeaseDeadline() != 0 // the change of owner is reported just before the failover
	})
	if failure != "" {
		return errors.New(failure)
	}
	return err
}

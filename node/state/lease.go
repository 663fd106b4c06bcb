package state

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/ha"
)

// The lease core (package ha) decides which node may run a guest. The methods in this file that
// receive its decisions must not block, so they only record them. The guest's goroutine acts on the
// decisions later.

// SetOwner sets the guest's owner and epoch, unless a later epoch is already known. It resets the
// lease, the planned start and the replica status of the previous epoch.
func (g *Guest) SetOwner(owner ha.NodeID, epoch uint64) {
	known := func(s *State) bool { return s.owner == owner && s.epoch == epoch || epoch < s.epoch }
	if st := g.State(); known(&st) {
		return
	}
	g.update(func(s *State) {
		if known(s) { // check again under the lock
			return
		}
		s.owner, s.epoch, s.deadline, s.plan = owner, epoch, 0, nil
		s.detached, s.attached = false, false
	})
}

// RenewLease records a new lease deadline. If the guest is running, another goroutine forwards the
// deadline to the guard.
func (g *Guest) RenewLease(renewal ha.RenewLease) {
	// Nothing waits for the renewal of a stopped guest's lease, so do not wake any waiters.
	extended := false
	g.updateQuietly(func(s *State) {
		if extended = s.IsStoppedAndIdle() && s.HasLease() && s.epoch == renewal.Epoch && renewal.Arm == 0; extended {
			s.deadline = int64(renewal.Deadline)
		}
	})
	if extended {
		return
	}
	g.update(func(s *State) {
		if s.epoch != renewal.Epoch {
			s.detached, s.attached, s.plan = false, false, nil
		}
		s.owner, s.epoch, s.deadline = s.self, renewal.Epoch, int64(renewal.Deadline)
		if renewal.Arm != 0 {
			s.arm = renewal.Arm
		}
	})
}

// TakeOver makes this node the owner of a guest whose replica it holds, and marks the failover as
// pending.
func (g *Guest) TakeOver(failover ha.TakeOver) {
	g.update(func(s *State) {
		s.owner, s.epoch, s.deadline = s.self, failover.Epoch, int64(failover.Deadline)
		s.detached, s.attached = !failover.SourceInSync, false
		s.failover, s.plan, s.noStartBefore = &failover, nil, time.Time{}
	})
}

// YieldOwnership kills the guest immediately and records that another node owns it.
func (g *Guest) YieldOwnership(yield ha.GiveUpOwnership) {
	if m := g.State().machine; m != nil {
		_ = m.Guard().KillQEMUDirectly()
	}
	g.update(func(s *State) {
		s.owner, s.epoch, s.deadline, s.failover, s.plan = yield.Owner, yield.Epoch, 0, nil, nil
		s.detached, s.attached = false, false
	})
}

// ConfirmReplicaState records the lease core's answer to requestReplicaState: the replica is now
// durably marked as in sync (attached) or as outdated. An answer to an older request is ignored.
// Otherwise a late "outdated" could let the guest make unreplicated writes while the partner can still
// take over.
func (g *Guest) ConfirmReplicaState(epoch, request uint64, attached bool) {
	g.update(func(s *State) {
		if s.epoch != epoch || s.replicaRequest != request || s.requestedInSync != attached {
			return
		}
		s.attached, s.detached = attached, !attached
		if !attached && s.phase == Synced { // show the replica as outdated even if replication has not given up on the partner yet
			s.phase, s.reason = Outdated, s.DescribePartner()+" did not acknowledge in time"
		}
	})
}

// LeaseEventSink accepts events for the lease core.
type LeaseEventSink interface{ Submit(ha.Event) }

// requestReplicaState tells the lease core whether the replica is in sync. The answer arrives later
// through ConfirmReplicaState.
func (g *Guest) requestReplicaState(leaseCore LeaseEventSink, inSync bool) (epoch uint64) {
	var request uint64
	g.updateQuietly(func(s *State) {
		if s.requestedInSync != inSync {
			s.replicaRequest++
		}
		epoch, request, s.requestedInSync = s.epoch, s.replicaRequest, inSync
		s.attached, s.detached = false, false
	})
	leaseCore.Submit(ha.ReplicaState{Guest: ha.GuestID(g.ID), Epoch: epoch, InSync: inSync, Request: request})
	return epoch
}

// OutdatePeerReplicaAsync marks the partner's replica outdated without waiting for confirmation.
func (g *Guest) OutdatePeerReplicaAsync(leaseCore LeaseEventSink) {
	g.requestReplicaState(leaseCore, false)
}

// OutdatePeerReplica marks the partner's replica outdated and waits until that is durable. It fails with ErrNotOwned
// once this node has lost the guest, because the lease core answers only the owner of that epoch.
func (g *Guest) OutdatePeerReplica(ctx context.Context, leaseCore LeaseEventSink) error {
	if g.State().detached {
		return nil
	}
	epoch := g.requestReplicaState(leaseCore, false)
	var isOutdated bool
	err := g.Await(ctx, func(s *State) bool {
		isOutdated = s.detached && s.epoch == epoch
		isLost := s.epoch != epoch || (s.owner != "" && !s.IsOwner())
		return isOutdated || isLost
	})
	if err == nil && !isOutdated {
		err = ErrNotOwned
	}
	if err != nil {
		return fmt.Errorf("mark the replica on %s outdated: %w", g.DescribePartner(), err)
	}
	return nil
}

// attachTimeout is how long the partner may take to store that its replica is in sync.
const attachTimeout = 10 * time.Second

// EnableFailoverToReplica marks the partner's replica as in sync and waits until the partner has confirmed that
// mark. If this node fails after the call has succeeded, the partner takes the guest over.
func (g *Guest) EnableFailoverToReplica(ctx context.Context, leaseCore LeaseEventSink) error {
	ctx, cancel := context.WithTimeoutCause(ctx, attachTimeout, errors.New("its heartbeats do not confirm it"))
	defer cancel()
	epoch := g.requestReplicaState(leaseCore, true)
	err := g.Await(ctx, func(s *State) bool { return s.epoch != epoch || !s.requestedInSync || s.attached })
	if err != nil {
		return fmt.Errorf("wait until %s knows that its replica is in sync: %w", g.DescribePartner(), err)
	}
	if st := g.State(); !st.attached || st.epoch != epoch {
		return errors.New("the replica became outdated again right after its resync")
	}
	return nil
}

// ClearGuardArmRequest marks the request with the given ID as done. In that request, the lease core
// asked for the guard to start enforcing the guest's lease.
func (g *Guest) ClearGuardArmRequest(requestID uint64) {
	g.updateQuietly(func(s *State) {
		if s.arm == requestID {
			s.arm = 0
		}
	})
}

// CountAckedLeaseChange records that the partner or the third vote has acknowledged the latest change of
// the lease record.
func (g *Guest) CountAckedLeaseChange() { g.update(func(s *State) { s.ackedChanges++ }) }

// SetLeaseVerdict stores the lease core's latest explanation of why this node may or may not run
// the guest.
func (g *Guest) SetLeaseVerdict(note ha.DecisionExplanation) {
	g.update(func(s *State) {
		s.verdict = note
		if note.Takeover.Cause != "" && note.Takeover.Cause != ha.CauseUnleased {
			s.arrival = &Arrival{TakeoverFacts: note.Takeover, Time: time.Now()}
		}
	})
}

// Arrival says how and when this node has become a guest's owner.
type Arrival struct {
	ha.TakeoverFacts
	Time time.Time
}

// TakeArrival returns the guest's latest arrival once, and otherwise nil. It wakes no waiters.
func (g *Guest) TakeArrival() (arrival *Arrival) {
	g.updateQuietly(func(s *State) { arrival, s.arrival = s.arrival, nil })
	return arrival
}

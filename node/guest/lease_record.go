package guest

import (
	"context"
	"errors"
	"time"

	"vmctl/ha"
	"vmctl/node/lease"
	"vmctl/node/state"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// leaseRecordRetryInterval is how long to wait after a failed attempt to correct a guest's lease
// record, for example after a database error.
const leaseRecordRetryInterval = 2 * time.Second

// LeaseRecord makes a guest's requests to the lease core, and keeps its lease record in line with the guest record.
type LeaseRecord struct {
	guest *state.Guest
	steps *stepLock
	core  leaseCore

	stale chan struct{} // asks maintainLeaseRecord to check the lease record; capacity 1
}

// leaseCore takes requests about guests. *lease.Driver implements it.
type leaseCore interface {
	leaseStatusReader
	state.LeaseEventSink
	SubmitAndWait(ctx context.Context, newEvent func(requestID uint64) ha.Event) error
}

// MarkLeaseRecordStale requests a repair of the guest's lease record, which holds the lease
// protocol's own copy of the protection level and desired state. Call it when a failed command may
// have changed only that copy. The repair happens once the guest runs and the database is writable.
func (l *LeaseRecord) MarkLeaseRecordStale() {
	select {
	case l.stale <- struct{}{}:
	default:
	}
}

// maintainLeaseRecord corrects the lease record now and after each MarkLeaseRecordStale, until ctx
// is done.
func (l *LeaseRecord) maintainLeaseRecord(ctx context.Context) {
	for warned := false; ctx.Err() == nil; {
		if err := l.reconcileLeaseRecord(ctx); err != nil && ctx.Err() == nil {
			if !warned {
				l.guest.Log.Warn("cannot correct the guest's lease record after an interrupted command; retrying", "error", err)
			}
			warned = true
			wait.Sleep(ctx, leaseRecordRetryInterval)
			continue
		}
		warned = false
		select {
		case <-l.stale:
		case <-ctx.Done():
		}
	}
}

// reconcileLeaseRecord copies a running guest's protection level and desired state from the guest
// record, which users see, to the lease record, which decides failovers. A command writes the lease
// record first and the guest record second, so they differ if the agent died in between. The guest
// could then be shown as protected although the partner would not take it over.
func (l *LeaseRecord) reconcileLeaseRecord(ctx context.Context) error {
	for {
		if !l.leaseRecordDiffers(ctx) {
			return nil
		}
		if l.steps.TryLock() { // never block: the lock's holder may be waiting for the guest's exit, which waits for this goroutine
			break
		}
		wait.Sleep(ctx, time.Second/5)
	}
	defer l.steps.Unlock()
	return l.RepairLeaseRecord(ctx)
}

// RepairLeaseRecord copies the guest's protection level and desired state to its lease record. The caller must hold the
// step lock.
func (l *LeaseRecord) RepairLeaseRecord(ctx context.Context) error {
	record := l.guest.State().Record()
	err := l.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event {
		return ha.SetLevel{ID: id, Guest: guest, Level: ha.ProtectionLevel(record.Spec.Protection.Level)}
	})
	return errors.Join(err, l.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event { return ha.SetRun{ID: id, Guest: guest, Run: record.Run} }))
}

func (l *LeaseRecord) leaseRecordDiffers(ctx context.Context) bool {
	status, err := l.core.GuestStatus(ctx, l.guest.ID)
	if ctx.Err() != nil || err != nil || len(status.Guests) == 0 {
		return false
	}
	lease, record := status.Guests[0], l.guest.State().Record()
	return lease.Level != ha.ProtectionLevel(record.Spec.Protection.Level) || record.Run && !lease.Run
}

// RequestFromLeaseCore sends a request about this guest to the lease core and waits for the reply.
func (l *LeaseRecord) RequestFromLeaseCore(ctx context.Context, newEvent func(requestID uint64, guest ha.GuestID) ha.Event) error {
	return l.core.SubmitAndWait(ctx, func(requestID uint64) ha.Event { return newEvent(requestID, ha.GuestID(l.guest.ID)) })
}

// isReplicaEligible reports whether the lease record shows the partner's replica as in sync.
func (l *LeaseRecord) isReplicaEligible(ctx context.Context) bool {
	status, err := l.core.GuestStatus(ctx, l.guest.ID)
	leases := status.Guests
	return err == nil && len(leases) == 1 && !leases[0].Outdated
}

// mayFailOver reports whether the partner could take the guest over. That depends on what the voters have been told, so it
// can hold for a guest that is already stopped or unprotected on this node.
func mayFailOver(g *state.Guest, voters voterView) bool {
	return !g.State().IsReplicaOutdatedConfirmed() && voters.isWantedByVoters()
}

// isWantedByVoters returns ha.GuestStatus.IsWantedByVoters.
func (l *LeaseRecord) isWantedByVoters() bool {
	ctx, cancel := context.WithTimeout(context.Background(), settleTimeout)
	defer cancel()
	status, err := l.core.GuestStatus(ctx, l.guest.ID)
	if err != nil { // the agent is stopping
		return l.guest.IsRunning() && l.guest.HasConfiguredProtection()
	}
	return len(status.Guests) == 1 && status.Guests[0].IsWantedByVoters
}

// hasTiebreaker reports whether the other voters may hold a record with which the partner can take the guest over, running or stopped.
func (l *LeaseRecord) hasTiebreaker() bool {
	ctx, cancel := context.WithTimeout(context.Background(), settleTimeout)
	defer cancel()
	status, err := l.core.GuestStatus(ctx, l.guest.ID)
	if err != nil { // the agent is stopping
		return l.guest.HasConfiguredProtection()
	}
	return len(status.Guests) == 1 && status.Guests[0].Bound != ""
}

// fencesPartner reports whether a partner that does not answer would be powered off to outdate its replica.
func (l *LeaseRecord) fencesPartner(ctx context.Context) bool {
	status, err := l.core.GuestStatus(ctx, l.guest.ID)
	leases := status.Guests
	return err == nil && len(leases) == 1 && leases[0].Bound == ha.FencingTiebreakerID && !leases[0].Alone
}

// IsReplicaInSync reports whether the guest is running with a replica that is in sync. It works on
// any node.
func (l *LeaseRecord) IsReplicaInSync(ctx context.Context) bool {
	st := l.guest.State()
	if owned := st.IsOwner(); owned || st.Record().Spec.Protection.Level == specs.ProtectNone {
		return owned && st.ReplicationPhase() == state.Synced
	}
	if p := st.Record().Placement; st.IsUnseated() { // only the guest's pair knows more
		return p != nil && p.Settled
	}
	status, err := l.core.GuestStatus(ctx, l.guest.ID)
	if err != nil || len(status.Guests) == 0 {
		return false
	}
	return status.Guests[0].ReplicaResumable && !status.Guests[0].Outdated && lease.IsVoterReachable(status, status.PeerLastSeen)
}

// outdateReplica returns nil once the replica is durably marked outdated, so that the partner cannot take the guest over.
func (l *LeaseRecord) outdateReplica(ctx context.Context) error {
	return l.guest.OutdatePeerReplica(ctx, l.core)
}

package replication

import (
	"context"
	"fmt"
	"sync/atomic"

	"vmctl/node/events"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
)

// syncMarker makes the replica eligible for failover when a link has brought it in sync.
type syncMarker struct {
	guest *state.Guest
	host  *Service

	partner interface {
		ReplicaNode() string
	}
	status interface {
		setStopReason(reason string)
	}
	eligibility interface {
		markOutdated(ctx context.Context) error
	}
	verifier interface {
		onReplicaRepaired(p *checkpoint.Protector)
	}

	keptInSync atomic.Bool // the latest link began with a hold
}

// beginLink notes whether the replica is still in sync when a link begins.
func (s *syncMarker) beginLink(isInSync bool) { s.keptInSync.Store(isInSync) }

// onSynced is called when a resync has completed. It marks the replica as in sync.
func (s *syncMarker) onSynced(ctx context.Context) error {
	if err := s.guest.EnableFailoverToReplica(ctx, s.host.Runner.Core); err != nil {
		return err
	}
	s.status.setStopReason("")
	if s.guest.State().LocalState().PostCopy == nil { // otherwise the guest could not be switched over; see OnMemoryArrived
		s.guest.MarkReplicaSynced()
	}
	name := s.guest.Name()
	s.host.Alarms.RaiseOrClear(alarmResync, name, false, "")
	protector := s.guest.State().Protector()
	s.verifier.onReplicaRepaired(protector)
	text := fmt.Sprintf("the replica of %s is complete", name)
	if protector != nil {
		text += ": " + resyncText(protector.MirrorState())
		if protector.MirrorState().Full {
			markLedgerVerified(s.guest)
		}
	}
	markLedgerResynced(s.guest)
	s.guest.StoreReplicatedSizes(ctx)
	s.host.Journal.Record(events.Info, "replica-synced", name, text)
	return nil
}

// markBootable enables a failover to a replica whose disks are in sync, while the guest's memory is still being copied.
func (s *syncMarker) markBootable(ctx context.Context) (marked bool, _ error) {
	now := s.guest.State()
	if !mayBootBeforeCheckpoint(now) && !s.keptInSync.Load() {
		return false, nil
	}
	if now.ResyncFailure() != "" { // a link that keeps failing would clear and raise the alarms each time
		return false, nil
	}
	if err := s.guest.EnableFailoverToReplica(ctx, s.host.Runner.Core); err != nil {
		return false, err
	}
	until := "its memory is copied too"
	if now.Record().BorrowsCheckpoints() {
		until = "the switchover"
	}
	s.host.Journal.Record(events.Info, "replica-bootable", s.guest.Name(),
		fmt.Sprintf("the disks of %s are in sync on node %s; until %s, a failover boots the guest", s.guest.Name(), s.partner.ReplicaNode(), until))
	return true, nil
}

// replicaIn returns the replica's state as a protector of the given epoch sees it.
func (s *syncMarker) replicaIn(epoch uint64) checkpoint.ReplicaState { return epochReplica{s, epoch} }

// epochReplica implements checkpoint.ReplicaState.
type epochReplica struct {
	marker *syncMarker
	epoch  uint64
}

func (r epochReplica) IsOutdated() bool { return isOutdatedIn(r.marker.guest, r.epoch) }

func (r epochReplica) MarkOutdated(ctx context.Context) error {
	return r.marker.eligibility.markOutdated(ctx)
}

func (r epochReplica) MarkInSync(ctx context.Context) error { return r.marker.onSynced(ctx) }

func (r epochReplica) MarkBootable(ctx context.Context) (bool, error) {
	return r.marker.markBootable(ctx)
}

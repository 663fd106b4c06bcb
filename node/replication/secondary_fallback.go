package replication

import (
	"context"
	"time"

	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
)

// computeFallback returns the last consistent state that the local replica can be rolled back to.
func computeFallback(ctx context.Context, record records.Guest, replica *checkpoint.Replica) records.ReplicaRecoveryPoint {
	spec, content := record.Spec, replica.DiskConsistency()
	if record.OwnProtection().ResumesOnFailover() && !spec.HasSharedDisks() {
		if status, err := replica.Status(ctx); err == nil && status.Resumable {
			return records.ReplicaRecoveryPoint{To: model.FallbackCheckpoint, Time: time.Unix(0, status.Time), Bytes: content.UndoLogBytes}
		}
	}
	switch {
	case len(spec.LocalDisks()) == 0, content.Consistent && content.Replicating:
		return records.ReplicaRecoveryPoint{}
	case content.Consistent, content.HasPreResyncContent, content.Unflushed:
		return records.ReplicaRecoveryPoint{To: model.FallbackDisks, Time: content.Time, Bytes: content.UndoLogBytes, Unflushed: content.Unflushed && !content.HasPreResyncContent}
	}
	return records.ReplicaRecoveryPoint{To: model.FallbackNothing}
}

// refreshFallback stores in the guest's state what a failover to the local replica would fall back
// to: a checkpoint, the disks or nothing. It notifies the owner of significant changes, because the
// owner displays the fallback too.
func (s *Secondary) refreshFallback(ctx context.Context) {
	var fallback records.ReplicaRecoveryPoint
	current := s.guest.State()
	if current.Replica() != nil {
		fallback = computeFallback(ctx, current.Record(), current.Replica())
	}
	previous := current.ReplicaRecoveryPoint()
	if fallback == previous {
		return
	}
	s.guest.SetReplicaRecoveryPoint(fallback)
	if fallback.To != previous.To || fallback.To == model.FallbackDisks && !fallback.Time.Equal(previous.Time) {
		s.host.Peers.TriggerSync()
	}
}

// LastConsistentState returns the last consistent state that the local replica can be rolled back
// to. ok is false if this node owns the guest or there is no fallback to report.
func LastConsistentState(guestState *state.State) (fallback records.ReplicaRecoveryPoint, ok bool) {
	return guestState.ReplicaRecoveryPoint(), !guestState.IsOwner() && guestState.ReplicaRecoveryPoint().To != ""
}

package replication

import (
	"context"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/snapshot/checkpoint"
	"vmctl/vm"
)

// computeFallback returns the last consistent state that the local replica can be rolled back to.
func fallbackOf(ctx context.Context, spec vm.Spec, replica *checkpoint.Replica) records.Fallback {
	content := replica.Content()
	if spec.Protection.Resumes() {
		if status, err := replica.Status(ctx); err == nil && status.Complete {
			return records.Fallback{To: api.FallbackCheckpoint, Time: time.Unix(0, status.Time), Bytes: content.Bytes}
		}
	}
	switch {
	case len(spec.Disks) == 0, content.Whole && content.Followed:
		return records.Fallback{}
	case content.Whole, content.Held, content.Unflushed:
		return records.Fallback{To: api.FallbackDisks, Time: content.Time, Bytes: content.Bytes, Unflushed: content.Unflushed && !content.Held}
	}
	return records.Fallback{To: api.FallbackNothing}
}

// refreshFallback updates the replica's fallback in the guest's state. It notifies the owner of
// significant changes, because the owner displays the fallback too.
func (s *StandbySide) lookBack(ctx context.Context) {
	var now records.Fallback
	seen := s.guest.Now()
	if seen.Replica != nil {
		now = fallbackOf(ctx, seen.Record.Spec, seen.Replica)
	}
	was := seen.Fallback
	if now == was {
		return
	}
	s.guest.Change(func(s *state.State) { s.Fallback = now })
	if now.To != was.To || now.To == api.FallbackDisks && !now.Time.Equal(was.Time) {
		s.host.Soon()
	}
}

// Fallback returns the last consistent state that the local replica can be rolled back to. The bool
// is false if this node owns the guest or there is no fallback to report.
func Fallback(s *state.State) (records.Fallback, bool) {
	return s.Fallback, !s.Mine() && s.Fallback.To != ""
}

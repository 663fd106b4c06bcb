package replication

import (
	"context"
	"time"
)

// releaseDelay is how long a stopped guest's last checkpoint is retained. Checkpoints keep arriving
// while a guest shuts down, and invalidating each would make the owner resend all memory.
const releaseDelay = 5 * time.Second

// lastCheckpoint is a stopped guest's newest checkpoint, and when it was first seen.
type lastCheckpoint struct {
	epoch, sequence uint64
	since           time.Time
}

// releaseImage invalidates the replica's checkpoint of a stopped guest, which frees the memory
// image and stops the standby. The disks are not affected. The memory must be freed because
// admission control does not count stopped guests, and the owner asks for it only when a guest
// shuts itself down. pending is true while there is still an image to free.
func (s *Secondary) releaseImage(ctx context.Context, last *lastCheckpoint) (pending bool) {
	now := s.guest.State()
	if now.Replica() == nil || !now.IsStoppedAndIdle() {
		*last = lastCheckpoint{}
		return false
	}
	status, err := now.Replica().Status(ctx)
	if err != nil || !status.Resumable {
		return false
	}
	if status.Epoch != last.epoch || status.Sequence != last.sequence {
		*last = lastCheckpoint{status.Epoch, status.Sequence, time.Now()}
	}
	if time.Since(last.since) < releaseDelay {
		return true
	}
	// The local guest record may be stale. Confirm that the guest is stopped with the lease core
	// (package ha), whose view decides whether a failover would resume the guest.
	leases, err := s.host.Leases.GuestStatus(ctx, s.guest.ID)
	if err == nil && len(leases.Guests) == 1 && !leases.Guests[0].Run {
		err = now.Replica().InvalidateCheckpoints(ctx, status.Epoch, status.Sequence, "the guest was stopped")
	}
	if err != nil && ctx.Err() == nil {
		s.guest.Log.Warn("cannot free the memory image of a stopped guest", "error", err)
	}
	last.since = time.Now()
	return true
}

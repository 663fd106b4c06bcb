package replication

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// hasEndedSeat reports whether this node's files of the guest belong to a pair that the guest has left.
func hasEndedSeat(now state.State) bool {
	return !now.LocalState().Seed && (now.IsUnseated() || now.LocalState().Seat != now.Seat())
}

// releaseEndedSeat frees the memory of a replica whose guest has left the pair. The disks stay until
// the guest's new replica is in sync.
func (s *Secondary) releaseEndedSeat() {
	isDue := func() bool { now := s.guest.State(); return hasEndedSeat(now) && now.LocalState().Prepared != 0 }
	if !isDue() { // without the lock, so that the caller's report does not wait for a slow disk
		s.released = false
		return
	}
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	if s.released || !isDue() {
		return
	}
	s.closeLocked()
	err := s.RemoveReplica()
	if s.released = err == nil; err != nil {
		s.guest.Log.Warn("cannot free the memory of a former replica; will retry", "error", err)
	}
}

// discardUnneededCopy deletes the local files of a guest that has migrated away without protection or
// has left this node's pair, once its owner has declared that it needs none of them. Disks from which the guest ran here
// become diverged disks instead, unless a later owner is known to have all their writes.
func (s *Secondary) discardUnneededCopy() {
	if !s.isCopyUnneeded() {
		return
	}
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	if !s.isCopyUnneeded() {
		return
	}
	if err := s.noteStoppedTakeover(); err != nil {
		s.guest.Log.Warn("cannot record that the guest's new owner has all of its data; will retry", "error", err)
		return
	}
	now := s.guest.State()
	if now.StandbyStatus().State == model.StandbyReady || now.StandbyStatus().State == model.StandbyStarting {
		return // Standby.maintain has to stop the standby first
	}
	s.closeLocked()
	err := os.RemoveAll(s.guest.Layout.BootFilesDir())
	if local := now.LocalState(); local.Epoch != 0 && len(now.Record().Spec.LocalDisks()) > 0 &&
		(!s.guest.HasNextOwnerAllWrites(local.Epoch) || s.missedAlteration() != 0) {
		if err = errors.Join(err, s.keepAsDiverged(local)); err != nil {
			s.guest.Log.Warn("cannot set aside the disks of a guest that has left this node; will retry", "error", err)
		}
		return
	}
	if now.LocalState().HasDisks() {
		err = errors.Join(err, s.retainBeforeAlteration(records.OpenReplicaRequest{Disks: now.LocalState().Disks}))
		if err = errors.Join(err, s.rescueBeforeRemoval(nil), s.guest.Ledger().Discard()); err == nil {
			err = errors.Join(s.RemoveReplica(), s.removeRelocated(now.LocalState()), os.RemoveAll(s.guest.Layout.DisksDir()))
		}
		if err == nil && !disk.IsMissing(s.guest.Layout.State) { // files that a power cut brings back would belong to nobody
			err = disk.SyncDirectory(s.guest.Layout.State)
		}
		if err == nil {
			err = s.forgetReplica()
		}
	}
	if err != nil {
		s.guest.Log.Warn("cannot delete the local files of a migrated guest; will retry", "error", err)
		return
	}
	protection := "is not protected"
	if p := now.Record().Placement; p != nil && now.Record().Spec.Protection.Level != specs.ProtectNone {
		protection = "has its replica on node " + p.Partner
	}
	text := fmt.Sprintf("deleted this node's copy of %s: it runs on node %s, and %s", now.Record().Spec.Name, now.OwnerName(), protection)
	s.host.Journal.Record(events.Info, "copy-removed", now.Record().Spec.Name, text)
}

// isCopyUnneeded reports whether the guest needs no copy on this node, and this node has
// files of it. Those are:
//   - a replica;
//   - disks from which the guest ran here;
//   - the kernel, initrd and CD images from a migration that ended before any disk was copied.
func (s *Secondary) isCopyUnneeded() bool {
	now := s.guest.State()
	p := now.Record().Placement
	isElsewhere := now.IsUnseated() && p != nil && p.Settled && !s.Diverged.needsReplica(now) &&
		(p.Seat > now.LocalState().Seat && !s.isAwaitingSeed(now) || s.hasAbandonedSeed(now))
	if !now.Record().NeedsNoReplica && !isElsewhere || now.IsOwner() || now.Owner() == "" || now.IsRunning() || now.Record().Epoch != now.Epoch() {
		return false
	}
	if s.detachedDirectory() != "" { // its files would return with the drive, and belong to nobody
		return false
	}
	if now.LocalState().HasDisks() {
		return true
	}
	_, err := os.Stat(s.guest.Layout.BootFilesDir())
	return err == nil
}

// keepAsDiverged sets the disks from which the guest ran here aside, on a node that gets no replica. A file that
// the user supplied (path=) stays in place, and is never overwritten. It can be repeated until its result is stored.
func (s *Secondary) keepAsDiverged(local records.LocalState) error {
	if err := s.guest.Ledger().Discard(); err != nil {
		return err
	}
	if len(local.Relocated) > 0 && disk.IsMissing(s.divergedDir(local.Epoch)) { // the links to relocated disks need a directory
		if err := os.MkdirAll(s.guest.Layout.DisksDir(), 0o700); err != nil {
			return err
		}
	}
	if err := s.clearForReplica(local, records.OpenReplicaRequest{Disks: local.Disks}, false, nil); err != nil {
		return err
	}
	remaining := records.LocalState{UserFiles: slices.Clone(local.UserFiles), FormerLocations: local.Relocated}
	for i, f := range remaining.UserFiles {
		if !f.Outdated {
			remaining.UserFiles[i].Outdated, remaining.UserFiles[i].Fingerprint = true, ""
			text := fmt.Sprintf("%s may contain writes of %s that its new owner lacks; vmctl will not overwrite that file", f.Path, s.guest.Name())
			s.warn("disks-kept", text)
		}
	}
	return s.guest.UpdateLocalState(func(p *records.LocalState) { *p = remaining })
}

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

package replication

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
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
	now := s.guest.State()
	if now.StandbyStatus().State == model.StandbyReady || now.StandbyStatus().State == model.StandbyStarting {
		return // Standby.maintain has to stop the standby first
	}
	s.closeLocked()
	err := os.RemoveAll(s.guest.Layout.BootFilesDir())
	if place := now.LocalState(); place.Epoch != 0 && len(now.Record().Spec.LocalDisks()) > 0 && !s.guest.HasNextOwnerAllWrites(place.Epoch) {
		if err = errors.Join(err, s.keepAsDiverged(place)); err != nil {
			s.guest.Log.Warn("cannot set aside the disks of a guest that has left this node; will retry", "error", err)
		}
		return
	}
	if now.LocalState().HasDisks() {
		if err = errors.Join(err, s.rescueBeforeRemoval(nil), s.guest.Ledger().Invalidate("")); err == nil {
			err = errors.Join(s.RemoveReplica(), s.removeRelocated(now.LocalState()), os.RemoveAll(s.guest.Layout.DisksDir()))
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
	if p := now.Record().Placement; p != nil && now.Record().Spec.Protection.Level != vm.ProtectNone {
		protection = "has its replica on node " + p.Partner
	}
	s.host.Journal.Record(events.Info, "copy-removed", now.Record().Spec.Name, fmt.Sprintf("deleted this node's copy of %s: it runs on node %s, and %s", now.Record().Spec.Name, now.OwnerName(), protection))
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
	if now.LocalState().HasDisks() {
		return true
	}
	_, err := os.Stat(s.guest.Layout.BootFilesDir())
	return err == nil
}

// keepAsDiverged sets the disks from which the guest ran here aside, on a node that gets no replica. A file that
// the user supplied (path=) stays in place, and is never overwritten. It can be repeated until its result is stored.
func (s *Secondary) keepAsDiverged(place records.LocalState) error {
	if err := s.guest.Ledger().Invalidate(""); err != nil {
		return err
	}
	if len(place.Relocated) > 0 && disk.IsMissing(s.divergedDir(place.Epoch)) { // the links to relocated disks need a directory
		if err := os.MkdirAll(s.guest.Layout.DisksDir(), 0o700); err != nil {
			return err
		}
	}
	if err := s.clearForReplica(place, records.OpenReplicaRequest{Disks: place.Disks}, false, nil); err != nil {
		return err
	}
	remaining := records.LocalState{UserFiles: slices.Clone(place.UserFiles), FormerLocations: place.Relocated}
	for i, f := range remaining.UserFiles {
		if !f.Outdated {
			remaining.UserFiles[i].Outdated, remaining.UserFiles[i].Fingerprint = true, ""
			s.warn("disks-kept", fmt.Sprintf("%s may contain writes of %s that its new owner lacks; vmctl will not overwrite that file", f.Path, s.guest.Name()))
		}
	}
	return s.guest.UpdateLocalState(func(p *records.LocalState) { *p = remaining })
}

// needsReplica reports whether the replica is the base of diverged blocks that hold the only
// copy of acknowledged writes.
func (s *DivergedStore) needsReplica(now state.State) bool {
	retained := now.LocalState().Retained
	return retained != nil && disk.IsMissing(filepath.Join(s.divergedDir(retained.Epoch), inSyncMarker))
}

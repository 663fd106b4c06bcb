package replication

import (
	"errors"
	"fmt"
	"os"

	"vmctl/node/events"
	"vmctl/node/model"
)

// discardUnneededCopy deletes the local files of an unprotected guest that has migrated away, once
// its owner has declared that it needs none of them. Disks with writes that may not have reached
// the current owner are left alone.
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
		return // maintainStandby has to stop the standby first
	}
	s.closeLocked()
	err := os.RemoveAll(s.guest.Layout.BootFilesDir())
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
	s.host.Journal.Record(events.Info, "copy-removed", now.Record().Spec.Name, fmt.Sprintf("deleted this node's copy of %s: it runs on node %s, and is not protected", now.Record().Spec.Name, now.OwnerName()))
}

// isCopyUnneeded reports whether the guest runs on the peer without protection, and this node has
// files of it that are safe to delete. Those are:
//   - a replica;
//   - disks from which the guest ran here, if all their acknowledged writes reached the peer;
//   - the kernel, initrd and CD images from a migration that ended before any disk was copied.
func (s *Secondary) isCopyUnneeded() bool {
	now := s.guest.State()
	if !now.Record().Single || now.IsOwner() || now.Owner() == "" || now.IsRunning() || now.Record().Epoch != now.Epoch() {
		return false
	}
	place := now.LocalState()
	if place.HasDisks() {
		return place.Prepared != 0 || place.Left != nil || s.guest.FailoverKeptAllWrites(place.Epoch)
	}
	_, err := os.Stat(s.guest.Layout.BootFilesDir())
	return err == nil
}

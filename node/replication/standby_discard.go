package replication

import (
	"errors"
	"fmt"
	"os"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
)

// discard deletes what is here of a guest that was moved away and has no protection: its
// owner has said that it needs none of it. What a former owner wrote, and may not have
// reached the present one, is not touched.
func (s *StandbySide) discard() {
	if !s.unneeded() {
		return
	}
	s.replica.Lock()
	defer s.replica.Unlock()
	if !s.unneeded() {
		return
	}
	now := s.guest.Now()
	if now.Standby.State == api.StandbyReady || now.Standby.State == api.StandbyStarting {
		return // keepWaiting ends that
	}
	s.closeLocked()
	err := os.RemoveAll(s.guest.Layout.Boot())
	if hasDisks(now.Place) {
		if err = errors.Join(err, s.spareUnwanted(nil), s.guest.Ledger().Invalidate("")); err == nil {
			err = errors.Join(s.Remove(), s.removeMoved(now.Place), os.RemoveAll(s.guest.Layout.Disks()))
		}
		if err == nil {
			err = s.vacate()
		}
	}
	if err != nil {
		s.guest.Log.Warn("cannot delete what is left here of a guest that was moved; vmctl tries again", "error", err)
		return
	}
	s.host.Journal.Record(events.Info, "copy-removed", now.Record.Spec.Name, fmt.Sprintf("deleted what this node had of %s: it runs on node %s, and is not protected", now.Record.Spec.Name, now.OwnerName()))
}

// unneeded says whether the files here are a replica, disks of which the owner has every
// acknowledged write, or the boot files of a move that ended before its disks came.
func (s *StandbySide) unneeded() bool {
	now := s.guest.Now()
	if !now.Record.Single || now.Mine() || now.Owner == "" || now.Running() || now.Record.Epoch != now.Epoch {
		return false
	}
	place := now.Place
	if hasDisks(place) {
		return place.Prepared != 0 || place.Left != nil || s.guest.EndedWhole(place.Epoch)
	}
	_, err := os.Stat(s.guest.Layout.Boot())
	return err == nil
}

func hasDisks(p records.Place) bool { return p.Prepared != 0 || p.Left != nil || p.Epoch != 0 }

package standby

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
func (s *Side) discard() {
	if standby := s.guest.Now().Standby.State; !s.unneeded() || standby == api.StandbyReady || standby == api.StandbyStarting {
		return // keepWaiting ends that
	}
	s.replica.Lock()
	defer s.replica.Unlock()
	if !s.unneeded() {
		return
	}
	now := s.guest.Now()
	s.closeLocked()
	err := errors.Join(s.Remove(), s.removeMoved(now.Place), os.RemoveAll(s.guest.Layout.Disks()), os.RemoveAll(s.guest.Layout.Boot()))
	if err == nil {
		err = s.guest.WritePlace(func(p *records.Place) { *p = records.Place{} })
	}
	if err != nil {
		s.guest.Log.Warn("cannot delete what is left here of a guest that was moved; vmctl tries again", "error", err)
		return
	}
	s.host.Journal.Record(events.Info, "copy-removed", now.Record.Spec.Name, fmt.Sprintf("deleted what this node had of %s: it runs on node %s, and is not protected", now.Record.Spec.Name, now.OwnerName()))
}

// unneeded says whether the files here are a replica, or disks of which the owner has every
// acknowledged write.
func (s *Side) unneeded() bool {
	now := s.guest.Now()
	if !now.Record.Single || now.Mine() || now.Owner == "" || now.Running() || now.Record.Epoch != now.Epoch {
		return false
	}
	place := now.Place
	return place.Prepared != 0 || place.Left != nil || place.Epoch != 0 && s.guest.EndedWhole(place.Epoch)
}

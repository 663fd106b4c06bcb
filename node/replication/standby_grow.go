package replication

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/snapshot/checkpoint"
	"vmctl/vm"
)

// grows says whether an owner asks for the replica that is here with larger disks.
func grows(place records.Place, request records.OpenRequest) bool {
	if place.Prepared == 0 || place.Prepared != request.Epoch || place.Epoch != 0 || slices.Equal(place.Disks, request.Disks) {
		return false
	}
	return slices.EqualFunc(place.Disks, request.Disks, func(has, wants records.DiskSize) bool {
		return has.Name == wants.Name && has.Size <= wants.Size
	})
}

// grow makes the disks of the replica larger. What it has, and what it could go back
// to, stays: only the owner says when it counts, after a resync.
// That the disks are to be larger is stored before the first of them is, so whoever
// opens the replica after a crash makes the rest of them so.
func (s *StandbySide) grow(ctx context.Context, place records.Place, request records.OpenRequest) (*checkpoint.Replica, error) {
	if place.Was != nil { // an earlier time was cut off
		if _, err := s.openLocked(ctx); err != nil {
			return nil, err
		}
	}
	if err := s.unseal(); err != nil {
		return nil, err
	}
	err := s.guest.WritePlace(func(p *records.Place) {
		p.Was, p.Disks = p.Disks, request.Disks
		if !request.Grow {
			p.BootID = vm.BootID()
		}
	})
	if err != nil {
		return nil, err
	}
	replica, err := s.openLocked(ctx)
	if err == nil && request.Grow { // no stream may follow, and closing seals the images again
		s.closeLocked()
		replica, err = s.openLocked(ctx)
	}
	if err != nil {
		return nil, err
	}
	name := s.guest.Name()
	s.host.Journal.Record(events.Info, "replica-grown", name, fmt.Sprintf("the replica of %s now has larger disks: %s", name, growthText(place.Disks, request.Disks)))
	return replica, nil
}

// grown notes that all images have the size that they are to have.
func (s *StandbySide) grown() {
	if s.guest.Now().Place.Was == nil {
		return
	}
	if err := s.guest.WritePlace(func(p *records.Place) { p.Was = nil }); err != nil {
		s.guest.Log.Warn("cannot store that the disks of the replica are larger now; the next start checks them again", "error", err)
	}
}

// growthText lists what differs.
func growthText(was, now []records.DiskSize) string {
	var words []string
	for i, d := range now {
		if was[i].Size != d.Size {
			words = append(words, fmt.Sprintf("%s from %d to %d bytes", d.Name, was[i].Size, d.Size))
		}
	}
	return strings.Join(words, ", ")
}

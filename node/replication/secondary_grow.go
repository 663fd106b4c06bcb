package replication

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// isGrowth reports whether request names the existing replica and only enlarges its disks.
func isGrowth(place records.LocalState, request records.OpenReplicaRequest) bool {
	if place.Prepared == 0 || place.Prepared != request.Epoch || place.Epoch != 0 || slices.Equal(place.Disks, request.Disks) {
		return false
	}
	return slices.EqualFunc(place.Disks, request.Disks, func(has, wants records.DiskSize) bool {
		return has.Name == wants.Name && has.Size <= wants.Size
	})
}

// grow enlarges the replica's disks and preserves their content and their last consistent state.
// Only the owner marks the replica in sync again, after a resync. The new sizes are recorded before
// any image is resized, so opening the replica after a crash completes the resize.
func (s *Secondary) grow(ctx context.Context, place records.LocalState, request records.OpenReplicaRequest) (*checkpoint.Replica, error) {
	if place.DisksBeforeGrowth != nil { // finish an interrupted resize first
		if _, err := s.openLocked(ctx); err != nil {
			return nil, err
		}
	}
	for _, d := range request.Disks {
		if path := s.replicaDisk(d.Name); request.Grow && disk.IsHostDevice(path) {
			if size, _ := disk.RawSize(path); size != d.Size {
				return nil, fmt.Errorf("the replica of disk %s is the device %s, which must first be enlarged to exactly %v", d.Name, path, vm.Size(d.Size))
			}
		}
	}
	if err := s.unseal(); err != nil {
		return nil, err
	}
	err := s.guest.UpdateLocalState(func(p *records.LocalState) {
		p.DisksBeforeGrowth, p.Disks = p.Disks, request.Disks
		if !request.Grow {
			p.BootID = vm.HostBootID()
		}
	})
	if err != nil {
		return nil, err
	}
	replica, err := s.openLocked(ctx)
	if err == nil && request.Grow { // closing records the resized images in the ledger; do it now, because a resync might never follow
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

// finishGrowth records that all images have reached their new sizes.
func (s *Secondary) finishGrowth() {
	if s.guest.State().LocalState().DisksBeforeGrowth == nil {
		return
	}
	if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.DisksBeforeGrowth = nil }); err != nil {
		s.guest.Log.Warn("cannot record the new sizes of the replica's disks; the next start checks them again", "error", err)
	}
}

// growthText describes the disks whose size has changed.
func growthText(before, after []records.DiskSize) string {
	var parts []string
	for i, d := range after {
		if before[i].Size != d.Size {
			parts = append(parts, fmt.Sprintf("%s from %d to %d bytes", d.Name, before[i].Size, d.Size))
		}
	}
	return strings.Join(parts, ", ")
}

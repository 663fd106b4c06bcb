package replication

import (
	"fmt"
	"os"
	"time"

	"vmctl/node/records"
	"vmctl/snapshot/checkpoint"
	"vmctl/vm"
)

// A guest that is handed over leaves disks behind that the new owner goes on
// with, byte for byte. They become its replica where they are: nothing is kept
// twice, and only what was written since goes over the link. For that both sides
// have to name the same moment. The former owner has it from the handover, after
// which nothing was written here; the new one from what he resumed or booted. One
// that had to go back to an older checkpoint names another.

// leftAs is the moment at which this node left the disks that are to become the
// replica, if they can as they are.
func (s *StandbySide) leftAs(place records.Place, request records.OpenRequest) *records.Moment {
	if place.Left == nil || request.From == nil || *place.Left != *request.From || place.Left.Epoch != place.Epoch {
		return nil
	}
	for _, d := range request.Disks {
		if !s.isReplicas(d, place.Replica) {
			return nil
		}
	}
	return place.Left
}

// isReplicas says whether a disk of the guest is what the replica's would be.
func (s *StandbySide) isReplicas(d records.DiskSize, replica bool) bool {
	info, err := os.Lstat(s.replicaImage(d.Name))
	if err != nil || !info.Mode().IsRegular() || info.Size() != d.Size {
		return false
	}
	for _, of := range s.guest.Spec().Disks {
		if of.Name == d.Name {
			return s.guest.Placed().Disk(of, replica) == (vm.DiskFile{Path: s.replicaDisk(d.Name), Format: vm.FormatRaw})
		}
	}
	return false
}

// sayLeft keeps with the replica that its disks are as the guest left them, so
// that they stay what one could go back to while they are brought up to date. It
// is said once, before anything is written to them.
func (s *StandbySide) sayLeft(place records.Place, replica *checkpoint.Replica) error {
	if place.Left == nil {
		return nil
	}
	of := place.LeftAt
	if of.IsZero() { // noted by an agent that did not say when
		of = time.Now()
	}
	if err := replica.SayWhole(of); err != nil {
		return fmt.Errorf("turn the disks that the guest left here into a replica: %w", err)
	}
	return s.guest.WritePlace(func(p *records.Place) { p.Left = nil })
}

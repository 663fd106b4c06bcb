package replication

import (
	"fmt"
	"os"
	"time"

	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// After a switchover, the former owner's disks are identical to those that the new owner started
// from. They become the replica in place, so only later writes cross the link.
//
// To prove that the disks are identical, both nodes must name the same records.SwitchoverPoint. The
// former owner records the checkpoint at which it stopped, and writes nothing afterwards. The new
// owner names the state that it started from, which differs if it had to use an older checkpoint.

// switchoverMoment returns the epoch and checkpoint at which this node transferred the guest, if
// the local disks can become the replica unchanged. Otherwise it returns nil.
func (s *Secondary) switchoverMoment(place records.LocalState, request records.OpenReplicaRequest) *records.SwitchoverPoint {
	if place.SwitchedOver == nil || request.From == nil || *place.SwitchedOver != *request.From || place.SwitchedOver.Epoch != place.Epoch {
		return nil
	}
	for _, d := range request.Disks {
		if !s.isUsableAsReplica(d, place.Replica) {
			return nil
		}
	}
	return place.SwitchedOver
}

// isUsableAsReplica reports whether the guest's disk d is a raw file or device with the path and size
// that its replica would have.
func (s *Secondary) isUsableAsReplica(d records.DiskSize, replica bool) bool {
	if size, ok := imageSize(s.replicaImage(d.Name)); !ok || size != d.Size {
		return false
	}
	for _, specDisk := range s.guest.Spec().Disks {
		if specDisk.Name == d.Name {
			return s.guest.DiskLayout().DiskFile(specDisk, replica) == (vm.DiskFile{Path: s.replicaDisk(d.Name), Format: vm.FormatRaw})
		}
	}
	return false
}

// markSwitchoverDisksConsistent records in the replica that its disks are consistent as of the
// switchover, so that a failover can fall back to that state during the resync. It takes effect
// only once, before the first write to the disks.
func (s *Secondary) markSwitchoverDisksConsistent(place records.LocalState, replica *checkpoint.Replica) error {
	if place.SwitchedOver == nil {
		return nil
	}
	leftAt := place.SwitchedOverAt
	if leftAt.IsZero() { // older agents did not record the time
		leftAt = time.Now()
	}
	if err := replica.MarkDisksConsistent(leftAt); err != nil {
		return fmt.Errorf("turn the disks that the guest left here into a replica: %w", err)
	}
	return s.guest.UpdateLocalState(func(p *records.LocalState) { p.SwitchedOver = nil })
}

// imageSize returns the size of a regular file or a block device. ok is false for anything else.
func imageSize(path string) (size int64, ok bool) {
	if info, err := os.Lstat(path); err != nil || !info.Mode().IsRegular() && !disk.IsDevice(path) {
		return 0, false
	}
	size, err := disk.RawSize(path)
	return size, err == nil
}

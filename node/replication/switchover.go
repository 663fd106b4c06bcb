package replication

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// After a switchover, the former owner's disks are identical to those that the new owner started
// from. They become the replica in place, so only later writes cross the link.
//
// To prove that the disks are identical, both owners must name the same records.SwitchoverPoint. The
// former owner records the checkpoint at which it stopped, and writes nothing afterwards. The new
// owner names the state that it started from, which differs if it had to use an older checkpoint.

// RecordSwitchover fsyncs the disks of a paused or stopped guest and records the checkpoint at
// which the partner took the guest over. The partner continues from the same content, so the local disks
// can later become the replica without being copied. Nothing is recorded if they already have.
func (s *localImages) RecordSwitchover(point records.SwitchoverPoint) {
	err := s.FsyncDisks()
	if err == nil {
		err = s.guest.UpdateLocalState(func(p *records.LocalState) {
			if p.Epoch == point.Epoch {
				p.SwitchedOver, p.SwitchedOverAt = &point, time.Now()
			}
		})
	}
	if err != nil {
		s.guest.Log.Warn("cannot record the switchover; this node will keep an extra copy of the guest's disks", "error", err)
	}
}

// ClearSwitchoverRecord undoes RecordSwitchover when ownership was not transferred after all.
func (s *localImages) ClearSwitchoverRecord() error {
	if s.guest.State().LocalState().SwitchedOver == nil {
		return nil
	}
	return s.guest.UpdateLocalState(func(p *records.LocalState) { p.SwitchedOver = nil })
}

// FsyncDisks fsyncs the guest's disk files. They must be durable before a switchover is recorded.
func (s *localImages) FsyncDisks() (err error) {
	for _, d := range s.guest.Spec().LocalDisks() {
		file, openErr := os.Open(s.guest.DiskFile(d).Path)
		if openErr != nil {
			err = errors.Join(err, openErr)
			continue
		}
		err = errors.Join(err, file.Sync(), file.Close())
	}
	return err
}

// reusableSwitchoverPoint returns the epoch and checkpoint at which this node transferred the guest, if
// the local disks can become the replica unchanged. Otherwise it returns nil.
func (s *Secondary) reusableSwitchoverPoint(local records.LocalState, request records.OpenReplicaRequest) *records.SwitchoverPoint {
	if local.SwitchedOver == nil || request.From == nil || *local.SwitchedOver != *request.From || local.SwitchedOver.Epoch != local.Epoch {
		return nil
	}
	for _, d := range request.Disks {
		if !s.isUsableAsReplica(d, local.Replica) {
			return nil
		}
	}
	return local.SwitchedOver
}

// areLeftDisksSuperseded reports whether the local disks can become an inconsistent replica without diverging, although the
// guest's disks have changed since its switchover. The owner has all that they contain.
func (s *Secondary) areLeftDisksSuperseded(local records.LocalState, request records.OpenReplicaRequest) bool {
	reusable := s.reusableDisks(local, request)
	isUnusable := func(d records.DiskSize) bool {
		isLeft := !disk.IsMissing(s.replicaDisk(d.Name)) || slices.ContainsFunc(s.guest.Spec().Disks, func(own specs.Disk) bool {
			return own.Name == d.Name && !disk.IsMissing(s.guest.DiskFile(own).Path)
		})
		return isLeft && !hasDisk(reusable, d.Name)
	}
	return local.Epoch != 0 && s.guest.HasNextOwnerAllWrites(local.Epoch) && len(local.UserFiles) == 0 && !slices.ContainsFunc(request.Disks, isUnusable)
}

// isUsableAsReplica reports whether the guest's disk d is a raw file or device with the path and size
// that its replica would have.
func (s *Secondary) isUsableAsReplica(d records.DiskSize, replica bool) bool {
	if size, ok := imageSize(s.replicaImage(d.Name)); !ok || size != d.Size {
		return false
	}
	for _, specDisk := range s.guest.Spec().Disks {
		if specDisk.Name == d.Name {
			return s.guest.DiskLayout().DiskFile(specDisk, replica) == (vm.DiskFile{Path: s.replicaDisk(d.Name), Format: specs.FormatRaw})
		}
	}
	return false
}

// markSwitchoverDisksConsistent records in the replica that its disks are consistent as of the
// switchover, so that a failover can fall back to that state during the resync. It takes effect
// only once, before the first write to the disks.
func (s *Secondary) markSwitchoverDisksConsistent(local records.LocalState, replica *checkpoint.Replica) error {
	if local.SwitchedOver == nil {
		return nil
	}
	if err := replica.MarkDisksConsistent(local.SwitchedOverAt); err != nil {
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

package replication

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"

	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/vm/disk"
)

// A user may delete or replace a file while the guest is on the other node, not knowing that
// the file is the replica. Writes would then go to a file that no failover can open.

// recordOpenedImages remembers which files the replica has opened. The inodes of path= files are
// also stored durably, so that a file replaced while no agent runs is not overwritten. The caller
// must hold s.replicaMu.
func (s *Secondary) recordOpenedImages(place records.LocalState) error {
	s.opened = map[string]os.FileInfo{}
	for _, d := range place.Disks {
		path := s.replicaDisk(d.Name)
		if info, err := os.Stat(path); err == nil {
			s.opened[path] = info
		}
	}
	inodes := map[string]string{}
	for _, f := range place.UserFiles {
		if inode := disk.FileID(f.Path); inode != "" && !f.Outdated {
			inodes[f.Path] = inode
		}
	}
	if maps.Equal(inodes, place.Inodes) {
		return nil
	}
	return s.guest.UpdateLocalState(func(p *records.LocalState) { p.Inodes = inodes })
}

// lostImages returns the paths of the images that were deleted or replaced after the replica opened
// them. The caller must hold s.replicaMu.
func (s *Secondary) lostImages() (lost []string) {
	place := s.guest.State().LocalState()
	if place.Prepared == 0 {
		return nil
	}
	for path, was := range s.opened {
		if now, err := statImage(path); errors.Is(err, os.ErrNotExist) || err == nil && !os.SameFile(was, now) {
			lost = append(lost, path)
		}
	}
	for path, was := range place.Inodes {
		if _, err := statImage(path); errors.Is(err, disk.ErrNoAnswer) {
			continue
		}
		if now := disk.FileID(path); now != was && (now != "" || disk.IsMissing(path)) {
			lost = append(lost, path)
		}
	}
	for _, d := range place.Relocated {
		if disk.IsThinVolume(d.Path) && disk.IsMissing(d.Path) { // unlike a file, opening it would not create it
			lost = append(lost, d.Path)
		}
	}
	slices.Sort(lost)
	return slices.Compact(lost)
}

// closeIfImageLost ends the streams of a replica that has lost a file, so that the owner marks
// it outdated and has it rebuilt. Until then nothing is deleted: the user may put the file back.
func (s *Secondary) closeIfImageLost() {
	if s.guest.State().Replica() == nil || !s.replicaMu.TryLock() {
		return
	}
	defer s.replicaMu.Unlock()
	if lost := s.lostImages(); len(lost) > 0 {
		s.closeLocked()
		s.warn("replica-rebuilt", fmt.Sprintf("the replica of %s has to be rebuilt, because %s was deleted or replaced; that file was one of its disks", s.guest.Name(), lost[0]))
	}
}

// releaseLost prepares the rebuild of a replica whose image file was deleted or replaced. The
// rebuild creates a deleted file again. If the user has replaced a file that they supplied (path=),
// releaseLost clears the file's Fingerprint, which keeps the new file from being overwritten.
func (s *Secondary) releaseLost() error {
	if lost := s.lostImages(); len(lost) > 0 {
		s.closeLocked()
		err := errors.Join(s.RemoveReplica(), s.Diverged.endRetention(lost[0]+" was deleted or replaced"))
		for _, path := range lost {
			err = errors.Join(err, checkpoint.DiscardUndoLogs(path))
		}
		for _, f := range s.guest.State().LocalState().UserFiles {
			if slices.Contains(lost, f.Path) {
				err = errors.Join(err, s.discardUserFileUndo(f))
			}
		}
		if err != nil {
			return err
		}
		if err := s.guest.UpdateLocalState(func(p *records.LocalState) {
			p.Prepared, p.Disks, p.DisksBeforeGrowth, p.SwitchedOver, p.UserFiles = 0, nil, nil, nil, slices.Clone(p.UserFiles)
			for i, f := range p.UserFiles {
				if slices.Contains(lost, f.Path) {
					p.UserFiles[i].Outdated, p.UserFiles[i].Fingerprint = true, ""
				}
			}
		}); err != nil {
			return err
		}
	}
	s.opened = nil // the rebuild may create new files at these paths, which must not count as replaced
	return nil
}

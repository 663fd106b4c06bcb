package replication

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/snapshot/checkpoint"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// A user may have moved disks of the guest to other directories of this host. They are
// the guest's all the same: they become the replica where they are, or are kept, and the
// next replica goes to the same directory.

// outside says whether a disk is not in the guest's own directory.
func (s *StandbySide) outside(d records.MovedDisk) bool {
	return filepath.Dir(d.Path) != s.guest.Layout.Disks()
}

// lateDisk names a disk whose file system is not mounted yet; empty: there is none. A new
// one in its place would fill another file system, and be out of sight later.
func (s *StandbySide) lateDisk() string {
	place := s.guest.Now().Place
	disks := slices.Concat(place.Moved, place.Former)
	for _, f := range place.UserFiles {
		if !f.Outdated || !hasDisks(place) {
			disks = append(disks, records.MovedDisk{Name: f.Name, Path: disk.Target(f.Path)})
		}
	}
	for _, d := range disks {
		if _, err := os.Stat(d.Path); !errors.Is(err, os.ErrNotExist) || s.host.Unmounted == nil {
			continue
		}
		if point := s.host.Unmounted(d.Path); point != "" {
			return fmt.Sprintf("disk %s: %s is in /etc/fstab and not mounted", d.Name, point)
		}
	}
	return ""
}

// openLater opens a replica whose disk comes later than the agent.
func (s *StandbySide) openLater(ctx context.Context) {
	var err error = vm.ErrLacks
	for errors.Is(err, vm.ErrLacks) {
		if task.Pause(ctx, lookEvery); ctx.Err() != nil {
			return
		}
		_, err = s.open(ctx)
	}
	if err != nil && !errors.Is(err, errNoReplica) {
		s.guest.Log.Error("cannot open the replica", "error", err)
	}
}

// besideMoved says where a new replica's disks go, where a former owner's were moved. A
// directory that is not there any more gets none.
func (s *StandbySide) besideMoved(moved []records.MovedDisk) (beside []records.MovedDisk) {
	for _, d := range moved {
		dir := filepath.Dir(d.Path)
		if info, err := os.Stat(dir); err != nil || !info.IsDir() || !s.outside(d) {
			continue
		}
		path := vm.NewDiskPath(dir, s.guest.Name()+"-"+d.Name, vm.FormatRaw)
		beside = append(beside, records.MovedDisk{Name: d.Name, Path: path, Format: vm.FormatRaw})
	}
	return beside
}

// linkMoved has the guest's directory of disks, which is to be kept, lead to those that
// are elsewhere.
func (s *StandbySide) linkMoved(moved []records.MovedDisk) error {
	for _, d := range moved {
		if !s.outside(d) {
			continue
		}
		err := os.Symlink(d.Path, filepath.Join(s.guest.Layout.Disks(), d.Name+movedMark+d.Format))
		if err != nil && !errors.Is(err, os.ErrExist) { // an earlier attempt made it
			return err
		}
	}
	return nil
}

// isMoved says whether a file among kept disks is a link to one.
func isMoved(path string) bool {
	info, err := os.Lstat(path)
	return err == nil && info.Mode()&os.ModeSymlink != 0 && strings.Contains(filepath.Base(path), movedMark)
}

// removeKept deletes a directory of kept disks, first those that it leads to.
func removeKept(dir string) error {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	for _, entry := range entries {
		link := filepath.Join(dir, entry.Name())
		if !isMoved(link) {
			continue
		}
		path, failed := os.Readlink(link)
		if failed == nil {
			failed = errors.Join(checkpoint.DiscardUndo(path), disk.Discard(path))
		}
		err = errors.Join(err, failed)
	}
	if err != nil {
		return err
	}
	return os.RemoveAll(dir)
}

// removeMoved deletes the moved disks.
func (s *StandbySide) removeMoved(place records.Place) (err error) {
	for _, d := range place.Moved {
		err = errors.Join(err, checkpoint.DiscardUndo(d.Path), disk.Discard(d.Path))
	}
	for _, path := range place.Unused {
		err = errors.Join(err, disk.Discard(path))
	}
	return err
}

// RemoveOutside deletes what this node has of the guest outside the guest's directory.
func (s *StandbySide) RemoveOutside() error {
	list, err := filepath.Glob(filepath.Join(s.guest.Layout.State, keptPrefix+"*"))
	for _, dir := range list {
		err = errors.Join(err, removeKept(dir))
	}
	return errors.Join(err, s.removeMoved(s.guest.Now().Place))
}

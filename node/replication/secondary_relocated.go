package replication

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// This file handles disks that the user moved to other directories while this node owned the guest.
// When the partner takes over, such a disk either becomes the replica in place, or is preserved as a
// diverged disk while a new replica image is created next to it.

// isExternal reports whether a disk is outside the guest's own disk directory.
func (s *Secondary) isExternal(d records.RelocatedDisk) bool {
	return filepath.Dir(d.Path) != s.guest.Layout.DisksDir()
}

// deviceWait is how long after the host's boot, or the unlocking of a volume, a missing block device counts as late rather than lost.
const deviceWait = 5 * time.Minute

// unmountedDisk describes a disk whose volume is locked or not mounted yet, or returns "". Creating a
// new image there would fill the wrong file system, and the mount would later hide the image.
func (s *Secondary) unmountedDisk() string {
	if detached := s.detachedDisk(); detached != "" {
		return detached
	}

	local := s.guest.State().LocalState()
	disks := slices.Concat(local.Relocated, local.FormerLocations)
	for _, f := range local.UserFiles {
		if !f.Outdated || !local.HasDisks() {
			path := f.Path
			if _, err := statImage(path); !errors.Is(err, disk.ErrNoAnswer) {
				path = disk.FollowSymlinks(path)
			}
			disks = append(disks, records.RelocatedDisk{Name: f.Name, Path: path})
		}
	}
	for _, d := range disks {
		if _, err := statImage(d.Path); errors.Is(err, disk.ErrNoAnswer) {
			return fmt.Sprintf("the storage of the replica of disk %s has failed: %v", d.Name, err)
		} else if !errors.Is(err, os.ErrNotExist) {
			continue
		}
		if problem := s.host.Pools.ProblemAt(context.Background(), d.Path); problem != "" {
			return fmt.Sprintf("disk %s: %s", d.Name, problem)
		}
		if why := s.guest.WhyHidden(d.Path); why != "" {
			s.hiddenAt.Store(int64(s.guest.Boot.NowNS()))
			return fmt.Sprintf("disk %s: %s", d.Name, why)
		}
		if disk.IsHostDevice(d.Path) && time.Duration(int64(s.guest.Boot.NowNS())-s.hiddenAt.Load()) < deviceWait {
			return fmt.Sprintf("disk %s: the device %s has not appeared yet", d.Name, d.Path)
		}
	}
	return ""
}

// openWhenMounted retries opening the replica until the file systems of its disks are mounted.
func (s *Secondary) openWhenMounted(ctx context.Context) {
	var err error = vm.ErrMissingPrerequisite
	for errors.Is(err, vm.ErrMissingPrerequisite) {
		if wait.Sleep(ctx, hostCheckInterval); ctx.Err() != nil {
			return
		}
		_, err = s.open(ctx)
	}
	if err != nil && !errors.Is(err, errNoReplica) {
		s.guest.Log.Error("cannot open the replica", "error", err)
	}
}

// newImagesNextTo returns paths for new replica images in the directories of the relocated disks.
// It skips directories that no longer exist.
func (s *Secondary) newImagesNextTo(moved []records.RelocatedDisk) (images []records.RelocatedDisk) {
	for _, d := range moved {
		dir := filepath.Dir(d.Path)
		if info, err := os.Stat(dir); err != nil || !info.IsDir() || !s.isExternal(d) || disk.IsHostDevice(d.Path) {
			continue
		}
		path := vm.UnusedDiskPath(dir, s.guest.Name()+"-"+d.Name, specs.FormatRaw)
		if s.host.Pools.Of(d.Path) != "" {
			path = pool.NewFile(dir, s.guest.Spec(), d.Name, specs.FormatRaw).Path
		}
		images = append(images, records.RelocatedDisk{Name: d.Name, Path: path, Format: specs.FormatRaw})
	}
	return images
}

// linkRelocated creates a symbolic link in the guest's disk directory for each disk that is stored
// elsewhere. The directory is about to be set aside as diverged, and the links make those disks
// part of it.
func (s *Secondary) linkRelocated(moved []records.RelocatedDisk) error {
	for _, d := range moved {
		if !s.isExternal(d) {
			continue
		}
		err := os.Symlink(d.Path, filepath.Join(s.guest.Layout.DisksDir(), d.Name+relocatedInfix+d.Format))
		if err != nil && !errors.Is(err, os.ErrExist) { // an earlier attempt created the link
			return err
		}
	}
	return nil
}

// isRelocatedLink reports whether path, a file among diverged disks, is a link to a relocated disk.
func isRelocatedLink(path string) bool {
	info, err := os.Lstat(path)
	return err == nil && info.Mode()&os.ModeSymlink != 0 && strings.Contains(filepath.Base(path), relocatedInfix)
}

// FormerDiskFiles returns the files and volumes that hold the guest's data on this node besides its disks, and may be outside its
// directory: diverged disks, and the leftovers of a move.
func (s *Secondary) FormerDiskFiles() []string {
	paths := slices.Clone(s.guest.State().LocalState().Unused)
	links, _ := filepath.Glob(filepath.Join(s.guest.Layout.State, divergedDirPrefix+"*", "*"+relocatedInfix+"*")) // it fails only for a bad pattern
	for _, link := range links {
		target, err := os.Readlink(link)
		if err == nil {
			paths = append(paths, target)
		}
	}
	return paths
}

// removeRelocated deletes the relocated disks and the files left over from relocations.
func (s *Secondary) removeRelocated(local records.LocalState) (err error) {
	for _, d := range local.Relocated {
		err = errors.Join(err, s.guest.DeleteDiskFile(d.Path))
	}
	for _, path := range local.Unused {
		if local.DeletesShared && s.guest.State().Removed() || !s.host.Pools.IsShared(s.host.Pools.Of(path)) { // the owner may be using a shared volume
			err = errors.Join(err, s.guest.DeleteDiskFile(path))
		} else {
			s.guest.ReportSharedLeftover(path)
		}
	}
	return err
}

// RemoveRelocatedAndDivergedDisks deletes the guest's relocated disks and its diverged disks, which
// may be outside the guest's directory.
func (s *Secondary) RemoveRelocatedAndDivergedDisks() error {
	list, err := filepath.Glob(filepath.Join(s.guest.Layout.State, divergedDirPrefix+"*"))
	for _, dir := range list {
		err = errors.Join(err, s.Diverged.removeDir(dir))
	}
	return errors.Join(err, s.removeRelocated(s.guest.State().LocalState()))
}

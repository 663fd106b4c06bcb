package service

import (
	"path/filepath"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// isWithin reports whether path is in dir, either as written or after resolving symbolic links. The
// file need not exist yet.
func isWithin(path, dir string) bool {
	dir, err := filepath.EvalSymlinks(dir)
	if err != nil {
		return false
	}
	return slices.ContainsFunc([]string{path, filepath.Dir(path)}, func(name string) bool {
		real, err := filepath.EvalSymlinks(name)
		return err == nil && strings.HasPrefix(real+"/", dir+"/")
	})
}

// CheckOutsideGuestDirs returns an error if a user-supplied path is inside a guest's directory. vmctl
// deletes such a directory entirely, with the guest or after a migration.
func (c *GuestCommands) CheckOutsideGuestDirs(operation, path string) error {
	if isWithin(path, filepath.Dir(vm.NewLayout(c.StateDir, "", "", "any").State)) {
		return api.Errorf(api.Conflict, "%s: %s is in the directory of a guest, whose files vmctl deletes", operation, path).WithHint("Use another directory.")
	}
	return nil
}

// CheckUserDiskPaths rejects new path= disks that vmctl would delete, and those that another disk
// uses as its backing file or data file.
func (c *GuestCommands) CheckUserDiskPaths(operation string, added ...vm.Disk) error {
	added = slices.DeleteFunc(slices.Clone(added), func(d vm.Disk) bool { return d.Path == "" })
	if len(added) == 0 {
		return nil
	}
	all, used := slices.Clone(added), c.Guests.UsedDiskPaths("")
	for _, g := range c.Guests.List() {
		all = append(all, g.Spec().Disks...)
	}
	for _, spec := range c.Provisioning.Specs() {
		all = append(all, spec.Disks...)
	}
	for _, d := range added {
		if other, err := disk.FindSameFile(d.Path, used); err != nil || other != "" {
			continue // the caller reports a file that is already in use as a disk
		}
		const hint = "Use image= for a copy of it, or move the file to a directory of your own."
		if c.CheckOutsideGuestDirs(operation, d.Path) != nil || disk.IsDownloadedImage(d.Path) || disk.IsThinVolume(d.Path) {
			return api.Errorf(api.Conflict, "%s: %s is in a directory whose files vmctl deletes", operation, d.Path).WithHint(hint)
		}
		for _, overlay := range all {
			if readsFrom(overlay, d.Path) {
				return api.Errorf(api.Conflict, "%s: %s is a backing file or data file of the disk %s, which a write to it would corrupt", operation, d.Path, overlay.Path).
					WithHint("Use image= for a copy of it.")
			}
		}
	}
	return nil
}

// readsFrom reports whether a path= disk depends on the file at path. A broken or rejected backing
// chain is followed as far as possible; starting its guest reports the error.
func readsFrom(d vm.Disk, path string) bool {
	if d.Path == "" {
		return false
	}
	needs, _ := disk.ResolveReferencedFiles(d.Path, d.Format, nil)
	same, _ := disk.FindSameFile(path, slices.Concat(needs.ReadOnly, needs.Writable))
	return same != ""
}

// refuseHoldingUserDisks refuses to remove a guest whose directory contains a disk file that the
// user supplied (path=), because the removal would delete that file. Only older versions of vmctl
// accepted such a path.
func (c *GuestCommands) refuseHoldingUserDisks(g *guest.Guest) error {
	for _, user := range c.Guests.List() {
		for _, d := range user.Spec().Disks {
			if d.Path != "" && user.DiskFile(d).Path == d.Path && !disk.IsMissing(d.Path) && isWithin(d.Path, g.Layout.State) {
				return api.Errorf(api.Conflict, "remove %s: its directory has %s, your file of disk %s of %s", g.Name(), d.Path, d.Name, user.Name()).
					WithHint("First move that disk elsewhere: `vmctl vm disk move %s %s DIR`.", user.Name(), d.Name)
			}
		}
	}
	return nil
}

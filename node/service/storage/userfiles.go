package storage

import (
	"path/filepath"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// ShownSpec returns the spec as users see it. If a disk's data is currently not in the file that
// the user supplied (path=), the disk appears without its path, so that the spec never names a file
// that the guest does not use. The stored spec keeps the path, because the data is later copied
// back there.
func ShownSpec(g *guest.Guest) specs.Spec {
	now := g.State()
	spec := now.Record().Spec
	spec.Disks = slices.Clone(spec.Disks)
	for i, d := range spec.Disks {
		if d.Path == "" {
			continue
		}
		if file := g.DiskFile(d); now.IsOwner() && file.Path != d.Path {
			d.Path, d.Format, d.Size = "", file.Format, specs.Size(disk.VirtualSize(file.Path, file.Format))
		} else if _, here := now.LocalState().UserSuppliedDiskFile(d.Name); here && !now.IsOwner() && now.Owner() != "" {
			d.Path, d.Format, d.Size = "", specs.FormatRaw, specs.Size(disk.VirtualSize(d.Path, d.Format))
		}
		spec.Disks[i] = d
	}
	return spec
}

// StoredDisks undoes ShownSpec for a spec that the user has edited. ShownSpec hides the path of
// some disks. If the user left a disk's name, path, format and size as they were shown, the disk
// gets its stored path, format and size back.
func StoredDisks(changed, shown, stored []specs.Disk) []specs.Disk {
	changed = slices.Clone(changed)
	for i, d := range changed[:min(len(changed), len(shown), len(stored))] {
		if was := shown[i]; d.Name == was.Name && d.Path == was.Path && d.Format == was.Format && d.Size == was.Size {
			changed[i].Path, changed[i].Format, changed[i].Size = stored[i].Path, stored[i].Format, stored[i].Size
		}
	}
	return changed
}

// diskFiles lists the files that a guest of this node uses.
func diskFiles(g *guest.Guest) (files []api.DiskFile) {
	now := g.State()
	for _, d := range now.Record().Spec.Disks {
		file := g.DiskFile(d)
		user, _ := now.LocalState().UserSuppliedDiskFile(d.Name)
		files = append(files, api.DiskFile{
			Name: d.Name, Path: file.Path, Format: file.Format, Displaced: d.Path != "" && file.Path != d.Path, Returning: user.Outdated, Shared: d.IsShared(),
		})
	}
	return files
}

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
func (s *Service) CheckOutsideGuestDirs(operation, path string) error {
	if isWithin(path, vm.GuestsDir(s.StateDir)) {
		return api.Errorf(api.Conflict, "%s: %s is in the directory of a guest, whose files vmctl deletes", operation, path).WithHint("Use another directory.")
	}
	return nil
}

// CheckUserDiskPaths rejects new path= disks that vmctl would delete, and those that another disk
// uses as its backing file or data file.
func (s *Service) CheckUserDiskPaths(operation string, added ...specs.Disk) error {
	added = slices.DeleteFunc(slices.Clone(added), func(d specs.Disk) bool { return d.Path == "" })
	if len(added) == 0 {
		return nil
	}
	all, used := slices.Clone(added), s.Guests.UsedDiskPaths("")
	for _, g := range s.Guests.List() {
		all = append(all, g.Spec().Disks...)
	}
	for _, spec := range s.capacity.Provisioning.Specs() {
		all = append(all, spec.Disks...)
	}
	for _, d := range added {
		if other, err := disk.FindSameFile(d.Path, used); err != nil || other != "" {
			continue // the caller reports a file that is already in use as a disk
		}
		const hint = "Use image= for a copy of it, or move the file to a directory of your own."
		if s.CheckOutsideGuestDirs(operation, d.Path) != nil || disk.IsDownloadedImage(d.Path) || disk.IsThinVolume(d.Path) {
			return api.Errorf(api.Conflict, "%s: %s is in a directory whose files vmctl deletes", operation, d.Path).WithHint(hint)
		}
		for _, overlay := range all {
			if readsFrom(overlay, d.Path) {
				return api.Errorf(api.Conflict, "%s: %s is a backing file or data file of the disk %s, which a write to it would corrupt",
					operation, d.Path, overlay.Path).
					WithHint("Use image= for a copy of it.")
			}
		}
	}
	return nil
}

// readsFrom reports whether a path= disk depends on the file at path. A broken or rejected backing
// chain is followed as far as possible; starting its guest reports the error.
func readsFrom(d specs.Disk, path string) bool {
	if d.Path == "" {
		return false
	}
	needs, _ := disk.ResolveReferencedFiles(d.Path, d.Format, nil)
	same, _ := disk.FindSameFile(path, slices.Concat(needs.ReadOnly, needs.Writable))
	return same != ""
}

// RefuseHoldingUserDisks refuses to remove a guest whose directory contains a disk file that the
// user supplied (path=), because the removal would delete that file. Only older versions of vmctl
// accepted such a path.
func (s *Service) RefuseHoldingUserDisks(g *guest.Guest) error {
	for _, user := range s.Guests.List() {
		for _, d := range user.Spec().Disks {
			if d.Path != "" && user.DiskFile(d).Path == d.Path && !disk.IsMissing(d.Path) && isWithin(d.Path, g.Layout.State) {
				return api.Errorf(api.Conflict, "remove %s: its directory has %s, your file of disk %s of %s", g.Name(), d.Path, d.Name, user.Name()).
					WithHint("First move that disk elsewhere: `vmctl vm disk move %s %s DIR`.", user.Name(), d.Name)
			}
		}
	}
	return nil
}

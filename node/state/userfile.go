package state

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"vmctl/node/records"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// OutdatedSuffix is appended to the name of a disk file that the user supplied (path=) while the
// disk's newer data is copied back to the original name.
const OutdatedSuffix = ".outdated"

// RecordUserSuppliedDiskFiles records the disk files that the user supplied (path=) for a guest
// that was created on this node. The owner calls it before the guest can migrate or fail over, so
// that the disks can later be copied back to those files.
func (g *Guest) RecordUserSuppliedDiskFiles() error {
	missing := func(p records.LocalState, d vm.Disk) bool {
		_, placed := p.DiskFiles()[d.Name]
		return d.Path != "" && !p.Replica && !placed
	}
	st := g.State()
	if !slices.ContainsFunc(st.record.Spec.Disks, func(d vm.Disk) bool { return missing(st.local, d) }) {
		return nil
	}
	return g.UpdateLocalState(func(p *records.LocalState) {
		for _, d := range st.record.Spec.Disks {
			if missing(*p, d) {
				p.UseUserSuppliedDiskFile(d)
			}
		}
	})
}

// UndoUserDiskFileRenames undoes an interrupted attempt to copy a disk back to the file that the
// user supplied (path=). The attempt renamed that file with OutdatedSuffix, and
// UndoUserDiskFileRenames restores the original name. No disk relocation of the guest may be in
// progress.
func (g *Guest) UndoUserDiskFileRenames() (err error) {
	st := g.State()
	local := st.local
	var paths []string
	for _, f := range local.UserFiles {
		if f.Outdated {
			paths = append(paths, f.Path)
		}
	}
	for _, d := range st.record.Spec.Disks { // UserFiles does not list the path= file of a disk that was moved elsewhere
		if d.Path != "" && st.IsOwner() && g.DiskFile(d).Path != d.Path {
			paths = append(paths, d.Path)
		}
	}
	for _, path := range paths {
		target := disk.FollowSymlinks(path)
		if !slices.Contains(local.Unused, target) && disk.IsMissing(target) && !disk.IsMissing(target+OutdatedSuffix) {
			err = errors.Join(err, disk.DurableRenameNoReplace(target+OutdatedSuffix, target))
		}
	}
	return err
}

// MoveDiskFileOutOfGuestDir moves a disk file out of the guest's directory, so that it outlives the
// guest, and returns its path. A file that is elsewhere stays where it is.
func (g *Guest) MoveDiskFileOutOfGuestDir(diskName string, file vm.DiskFile) (string, error) {
	if filepath.Dir(file.Path) != g.Layout.DisksDir() {
		return file.Path, nil
	}
	stateDir := filepath.Dir(filepath.Dir(g.Layout.State))
	dir := filepath.Join(stateDir, "removed")
	path := vm.UnusedDiskPath(dir, g.Name()+"-"+diskName, file.Format)
	err := os.MkdirAll(dir, 0o700)
	if err == nil {
		err = errors.Join(disk.SyncDirectory(stateDir), disk.DurableRenameNoReplace(file.Path, path))
	}
	if err != nil {
		return "", fmt.Errorf("move %s out of the guest's directory: %w", file.Path, err)
	}
	return path, nil
}

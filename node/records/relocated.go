package records

import (
	"slices"

	"vmctl/vm"
)

// RelocatedDisk is the file on this node of a disk that is not at its default path.
type RelocatedDisk struct {
	Name   string `msgpack:"name" json:"name"`
	Path   string `msgpack:"path" json:"path"`
	Format string `msgpack:"format" json:"format"`
}

// DiskFiles returns, by disk name, the file of each disk that is not at its default path: the
// relocated disks, and the up-to-date files that the user supplied with path=.
func (p LocalState) DiskFiles() map[string]vm.DiskFile {
	files := map[string]vm.DiskFile{}
	for _, f := range p.UserFiles {
		if !f.Outdated {
			files[f.Name] = vm.DiskFile{Path: f.Path, Format: f.Format}
		}
	}
	for _, d := range p.Relocated {
		files[d.Name] = vm.DiskFile{Path: d.Path, Format: d.Format}
	}
	return files
}

// SetDiskFile records that a disk is in file, or at its default path if file.Path is empty. It also
// forgets any file that the user supplied for the disk (path=), so the disk is never copied back
// there.
func (p *LocalState) SetDiskFile(diskName string, file vm.DiskFile) {
	p.ForgetUserSuppliedDiskFile(diskName)
	moved := slices.DeleteFunc(slices.Clone(p.Relocated), func(d RelocatedDisk) bool { return d.Name == diskName })
	if file.Path != "" {
		moved = append(moved, RelocatedDisk{diskName, file.Path, file.Format})
	}
	p.Relocated = moved
}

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

// DiskFiles returns the relocated disks and the user's files in use by disk name, for a vm.Layout.
func (p LocalState) DiskFiles() map[string]vm.DiskFile {
	files := map[string]vm.DiskFile{}
	for _, f := range p.UserFiles {
		if !f.Outdated {
			files[f.Name] = vm.DiskFile{Path: f.Path, Format: f.Format}
		}
	}
	for _, d := range p.Moved {
		files[d.Name] = vm.DiskFile{Path: d.Path, Format: d.Format}
	}
	return files
}

// SetDiskFile records that a disk is in file, or at its default path if file.Path is empty. The
// disk no longer returns to a user's file afterwards.
func (p *LocalState) SetDiskFile(name string, file vm.DiskFile) {
	p.ForgetUserFile(name)
	moved := slices.DeleteFunc(slices.Clone(p.Moved), func(d RelocatedDisk) bool { return d.Name == name })
	if file.Path != "" {
		moved = append(moved, RelocatedDisk{name, file.Path, file.Format})
	}
	p.Moved = moved
}

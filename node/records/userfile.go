package records

import (
	"path/filepath"
	"slices"

	"vmctl/vm"
	"vmctl/vm/disk"
)

// UserSuppliedDiskFile is a disk file on this node that the user supplied with path=. It is
// recorded per node, because the same path on another node may be an unrelated file.
//
// vmctl never deletes this file. Whenever possible, the file holds the disk or the disk's replica.
type UserSuppliedDiskFile struct {
	Name   string `msgpack:"name" json:"name"` // the disk's name
	Path   string `msgpack:"path" json:"path"`
	Format string `msgpack:"format" json:"format"`
	// Outdated is set while this file is stale, because the disk's current data is in another file
	// on any node.
	Outdated bool `msgpack:"outdated,omitempty" json:"outdated,omitempty"`
	// Fingerprint identifies the file's state when it became outdated. A file that has changed
	// since then is not overwritten.
	Fingerprint string `msgpack:"fingerprint,omitempty" json:"fingerprint,omitempty"`
}

// IsInSpec reports whether spec still assigns this file to the guest.
func (f UserSuppliedDiskFile) IsInSpec(spec vm.Spec) bool {
	return slices.ContainsFunc(spec.Disks, func(d vm.Disk) bool { return d.Name == f.Name && d.Path == f.Path })
}

// IsSafeToOverwrite reports whether vmctl may copy the disk's current data back to this outdated
// file. The file must be unchanged since it became outdated, or have been deleted from a directory
// that still exists.
func (f UserSuppliedDiskFile) IsSafeToOverwrite() bool {
	if f.Path != "" && disk.IsMissing(f.Path) {
		return !disk.IsHostDevice(f.Path) && !disk.IsMissing(filepath.Dir(disk.FollowSymlinks(f.Path)))
	}
	return f.Fingerprint != "" && f.Fingerprint == disk.SizeAndMtimeStamp(f.Path)
}

// UserSuppliedDiskFile returns the file on this node that the user supplied for a disk with path=,
// and reports whether there is one.
func (p LocalState) UserSuppliedDiskFile(diskName string) (UserSuppliedDiskFile, bool) {
	i := slices.IndexFunc(p.UserFiles, func(f UserSuppliedDiskFile) bool { return f.Name == diskName })
	if i < 0 {
		return UserSuppliedDiskFile{}, false
	}
	return p.UserFiles[i], true
}

// UseUserSuppliedDiskFile records that a disk is in the file that its spec names.
func (p *LocalState) UseUserSuppliedDiskFile(d vm.Disk) {
	p.SetDiskFile(d.Name, vm.DiskFile{})
	p.UserFiles = append(p.UserFiles, UserSuppliedDiskFile{Name: d.Name, Path: d.Path, Format: d.Format})
}

// ForgetUserSuppliedDiskFile stops tracking the user's file of a disk, so vmctl no longer touches it.
func (p *LocalState) ForgetUserSuppliedDiskFile(diskName string) {
	p.UserFiles = slices.DeleteFunc(slices.Clone(p.UserFiles), func(f UserSuppliedDiskFile) bool { return f.Name == diskName })
}

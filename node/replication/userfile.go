package replication

import (
	"slices"

	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// If a disk that the user supplied (path=) was replicated into another file, it is later copied
// back by an ordinary disk relocation. The user's outdated file is renamed first, and is deleted
// only after the copy is complete under the original name.

// renameOutdated renames the user's outdated file and returns the path at which to create its
// successor.
func renameOutdated(path string) (string, error) {
	target := disk.FollowSymlinks(path)
	if disk.IsMissing(target) {
		return target, nil
	}
	if outdated := target + state.OutdatedSuffix; !disk.IsMissing(outdated) { // move an older renamed file aside, because this relocation must not delete it
		if err := disk.DurableRenameNoReplace(outdated, disk.UnusedPath(target+".old")); err != nil {
			return "", err
		}
	}
	return target, disk.DurableRenameNoReplace(target, target+state.OutdatedSuffix)
}

// useUserFile records that a disk is in the user's path= file, and removes that file from the list
// of files to delete.
func useUserFile(p *records.LocalState, d vm.Disk) {
	p.UseUserSuppliedDiskFile(d)
	target := disk.FollowSymlinks(d.Path)
	p.Unused = slices.DeleteFunc(slices.Clone(p.Unused), func(path string) bool { return path == target })
}

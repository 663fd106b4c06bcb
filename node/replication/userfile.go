package replication

import (
	"context"
	"slices"

	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// If a disk that the user supplied (path=) was replicated into another file, it is later copied
// back by an ordinary disk relocation. The user's outdated file is renamed first, and is deleted
// only after the copy is complete under the original name.

// backgroundJob is a disk relocation or replica verification that vmctl started by itself. A user's
// command may cancel it.
type backgroundJob struct {
	cancel context.CancelFunc
	done   chan struct{}
}

// TryReserveDisksPreemptibly reserves the guest's disks for a background relocation, and reports
// whether they were free. cancel is called when a user's command needs the disks.
func (s *DiskRelocator) TryReserveDisksPreemptibly(cancel context.CancelFunc) (reserved bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.busy {
		return false
	}
	s.busy, s.background = true, &backgroundJob{cancel, make(chan struct{})}
	return true
}

// CancelBackgroundRelocation cancels the background relocation, if there is one, and waits for it
// to end.
func (s *DiskRelocator) CancelBackgroundRelocation() {
	s.mu.Lock()
	move := s.background
	s.mu.Unlock()
	if move != nil {
		move.cancel()
		<-move.done
	}
}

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

package records

import (
	"vmctl/node/replication/ledger"
	"vmctl/vm/disk"
)

// RestoreStage says how far a pending restore has come.
type RestoreStage int

// The stages of a pending restore.
const (
	RestoreCommitted  RestoreStage = iota // the disks are unchanged
	RestoreOutdated                       // also, no QEMU runs, and the replica is outdated
	RestoreInstalling                     // the disks may be half restored
	RestoreInstalled                      // only the memory is left
)

// DiskPatch is a complete file with the blocks that a restore is to write into a disk. PendingRestore.Differences lists them.
type DiskPatch struct {
	Name        string `msgpack:"name"`
	From        string `msgpack:"from"`
	To          string `msgpack:"to"`
	Size        int64  `msgpack:"size"`
	Preallocate bool   `msgpack:"preallocate,omitempty"`
}

// Patch returns the patch for a disk that differs in the given chunks.
func (p DiskPatch) Patch(differences ledger.DiskChunkBitmap) disk.Patch {
	return disk.Patch{Path: p.From, Image: p.To, Size: p.Size, Ranges: differences.Ranges(p.Size), Preallocate: p.Preallocate}
}

// HasUnfinishedPatches reports whether a disk may have only a part of its patch. That stays so if the restore becomes void.
func (p LocalState) HasUnfinishedPatches() bool {
	return p.Restore != nil && p.Restore.Stage == RestoreInstalling && len(p.Restore.Patches) > 0
}

// ChangeRestore changes the stored restore, if there is one. Other copies of the state share the former value.
func (p *LocalState) ChangeRestore(change func(*PendingRestore)) {
	if p.Restore == nil {
		return
	}

	restore := *p.Restore
	change(&restore)
	p.Restore = &restore
}

package records

import (
	"slices"

	"vmctl/vm"
)

// PendingRestore is a pending snapshot restore. It is recorded once the snapshot's data is
// available, and cleared just before the guest resumes. If a newly started agent finds it, the
// agent kills any QEMU process of the guest and completes the restore before anything else.
type PendingRestore struct {
	Snapshot string          `msgpack:"snapshot"`        // the snapshot's key, on this node or on the target
	Target   string          `msgpack:"place,omitempty"` // the backup target, if the snapshot is there
	From     []string        `msgpack:"from"`            // the snapshots from which the restored guest descends (Guest.Snapshots)
	Name     string          `msgpack:"name"`            // the snapshot's display name
	Epoch    uint64          `msgpack:"epoch"`           // this node's epoch as owner; a later epoch invalidates the restore
	Spec     vm.Spec         `msgpack:"spec"`            // the guest's spec after the restore
	Disks    []RelocatedDisk `msgpack:"disks"`           // the snapshot's disks, already written to their own files
	Old      []string        `msgpack:"old"`             // previous disk files, deleted afterwards
	Memory   bool            `msgpack:"memory"`
	// Staged lists files that are renamed to their paths in Disks once the guest has stopped.
	Staged []StagedDisk `msgpack:"staged,omitempty"`
}

// StagedDisk is a complete file that is to be renamed over a disk.
type StagedDisk struct {
	From string `msgpack:"from"`
	To   string `msgpack:"to"`
}

// SwitchToRestoredDisks updates the guest's LocalState to use the disk files restored from the
// snapshot. It is idempotent. If the snapshot has no memory, that completes the restore, so the
// pending restore is cleared too.
func (r PendingRestore) SwitchToRestoredDisks(local *LocalState) {
	local.Relocated, local.Sizes = r.Disks, nil
	for _, d := range r.Spec.SharedDisks() { // Relocated lists files that belong to this host alone
		local.SetDiskFile(d.Name, vm.DiskFile{})
	}
	local.UserFiles = slices.DeleteFunc(slices.Clone(local.UserFiles), func(f UserSuppliedDiskFile) bool { return !f.Outdated || !f.IsInSpec(r.Spec) })
	for _, d := range r.Spec.Disks {
		if slices.Contains(r.Disks, RelocatedDisk{d.Name, d.Path, d.Format}) {
			local.UseUserSuppliedDiskFile(d)
		}
	}
	local.Unused = append(local.Unused[:len(local.Unused):len(local.Unused)], r.Old...)
	// The staged files have their final names by now. A later restore may reuse their temporary
	// names.
	r.Staged = nil
	if !r.Memory {
		local.Restore = nil
	} else if local.Restore != nil {
		local.Restore = &r
	}
}

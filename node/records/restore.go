package records

import (
	"slices"

	"vmctl/vm"
)

// Restore is a pending snapshot restore. It is recorded once the snapshot's data is available, and
// cleared just before the guest resumes. If a newly started agent finds it, the agent kills any
// QEMU process of the guest and completes the restore before anything else.
type Restore struct {
	Snapshot string          `msgpack:"snapshot"`        // the snapshot's key, on this node or on the target
	Place    string          `msgpack:"place,omitempty"` // the backup target, if the snapshot is there
	From     []string        `msgpack:"from"`            // the new value of Guest.Snapshots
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

// Apply makes the snapshot's disks the guest's disks in local. It is idempotent. A restore without
// memory is then complete and is cleared.
func (r Restore) Apply(p *LocalState) {
	p.Moved, p.Sizes = r.Disks, nil
	p.UserFiles = slices.DeleteFunc(slices.Clone(p.UserFiles), func(f UserFile) bool { return !f.Outdated || !f.IsIn(r.Spec) })
	for _, d := range r.Spec.Disks {
		if slices.Contains(r.Disks, RelocatedDisk{d.Name, d.Path, d.Format}) {
			p.UseUserFile(d)
		}
	}
	p.Unused = append(p.Unused[:len(p.Unused):len(p.Unused)], r.Old...)
	// The staged files have their final names by now. A later restore may reuse their temporary
	// names.
	r.Staged = nil
	if !r.Memory {
		p.Restore = nil
	} else if p.Restore != nil {
		p.Restore = &r
	}
}

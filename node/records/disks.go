package records

import (
	"path/filepath"
	"slices"

	"vmctl/node/replication/ledger"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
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

// PendingRestore is a pending snapshot restore. It is recorded once the snapshot's data is
// available, and cleared just before the guest resumes. If a newly started agent finds it, the
// agent kills any QEMU process of the guest and completes the restore before anything else.
type PendingRestore struct {
	Snapshot string          `msgpack:"snapshot"`                     // the snapshot's key, on this node or on the target
	Target   string          `msgpack:"place,omitempty" json:"Place"` // the backup target, if the snapshot is there
	From     []string        `msgpack:"from"`                         // the snapshots from which the restored guest descends (Guest.Snapshots)
	Name     string          `msgpack:"name"`                         // the snapshot's display name
	Epoch    uint64          `msgpack:"epoch"`                        // this node's epoch as owner; a later epoch invalidates the restore
	Spec     specs.Spec      `msgpack:"spec"`                         // the guest's spec after the restore
	Disks    []RelocatedDisk `msgpack:"disks"`                        // the files that hold the snapshot's disks afterwards
	Old      []string        `msgpack:"old"`                          // previous disk files, deleted afterwards
	Memory   bool            `msgpack:"memory"`
	// Staged lists files that are renamed to their paths in Disks once the guest has stopped.
	Staged []StagedDisk `msgpack:"staged,omitempty"`
	// Displaced lists the files of the disks that give way to other disks of the same name, and must be kept.
	Displaced []RelocatedDisk `msgpack:"displaced,omitempty" json:",omitempty"`
	// DiskIDs becomes Guest.DiskIDs.
	DiskIDs map[string]string `msgpack:"disk_ids,omitempty" json:",omitempty"`
	// Patches lists the disks that are restored in place, until that is done.
	Patches []DiskPatch `msgpack:"patches,omitempty" json:",omitempty"`
	// Differences holds where the disks may differ from the snapshot. Any disk without an entry may differ everywhere.
	Differences ledger.EncodedChunksByDisk `msgpack:"differences,omitempty" json:"-"`
	// Equal names the local disks for which the snapshot can be the base of the next one.
	Equal []string     `msgpack:"equal,omitempty" json:",omitempty"`
	Stage RestoreStage `msgpack:"stage,omitempty" json:",omitempty"`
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
	// The staged and displaced files have their final names by now. A later restore may reuse their former names.
	r.Staged, r.Displaced = nil, nil
	r.Patches, r.Differences, r.Stage = nil, nil, RestoreInstalled
	if !r.Memory {
		local.Restore = nil
	} else if local.Restore != nil {
		local.Restore = &r
	}
}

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
func (f UserSuppliedDiskFile) IsInSpec(spec specs.Spec) bool {
	return slices.ContainsFunc(spec.Disks, func(d specs.Disk) bool { return d.Name == f.Name && d.Path == f.Path })
}

// IsSafeToOverwrite reports whether vmctl may copy the disk's current data back to this outdated
// file. The file must be unchanged since it became outdated, or have been deleted from a directory
// that still exists.
func (f UserSuppliedDiskFile) IsSafeToOverwrite() bool {
	if f.Path != "" && disk.IsDeleted(f.Path) {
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
func (p *LocalState) UseUserSuppliedDiskFile(d specs.Disk) {
	p.SetDiskFile(d.Name, vm.DiskFile{})
	p.UserFiles = append(p.UserFiles, UserSuppliedDiskFile{Name: d.Name, Path: d.Path, Format: d.Format})
}

// ForgetUserSuppliedDiskFile stops tracking the user's file of a disk, so vmctl no longer touches it.
func (p *LocalState) ForgetUserSuppliedDiskFile(diskName string) {
	p.UserFiles = slices.DeleteFunc(slices.Clone(p.UserFiles), func(f UserSuppliedDiskFile) bool { return f.Name == diskName })
}

// WithSettingsOf returns a snapshot's spec with the settings that a restore leaves as they are: all that is not hardware.
func WithSettingsOf(spec, current specs.Spec) specs.Spec {
	spec.Name, spec.Protection, spec.Restart, spec.Isolation = current.Name, current.Protection, current.Restart, current.Isolation
	spec.Recovery, spec.Autostart, spec.Standby, spec.Limits = current.Recovery, current.Autostart, current.Standby, current.Limits
	spec.OriginalName, spec.Description, spec.Labels, spec.Template = current.OriginalName, current.Description, current.Labels, current.Template
	spec.Locked = current.Locked
	return spec.WithFirewallOf(current)
}

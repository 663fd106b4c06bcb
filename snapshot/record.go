package snapshot

import (
	"cmp"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"time"

	"vmctl/vm/specs"
)

// Record is a snapshot's metadata. It is stored as JSON, so fields may be added but never renamed.
type Record struct {
	ID          string    `json:"id"`   // shared by all copies of the snapshot
	VM          string    `json:"vm"`   // the guest's UUID
	Name        string    `json:"name"` // unique among the guest's snapshots
	Node        string    `json:"node"` // the node that took the snapshot
	Time        time.Time `json:"time"` // time of the capture
	Description string    `json:"description,omitempty"`
	Expires     time.Time `json:"expires,omitzero"`
	// Before lists the IDs of the snapshot's ancestors, nearest first. Some of the ancestors may
	// have been removed since.
	Before []string `json:"before,omitempty"`

	Spec     specs.Spec    `json:"spec"`
	RunState string        `json:"run_state"` // QEMU's run state; "stopped" without a QEMU
	Memory   bool          `json:"memory"`
	Quiesced bool          `json:"quiesced,omitempty"` // the guest agent froze the file systems
	Replica  bool          `json:"replica,omitempty"`  // taken on Node from its replica of the guest, not from the running guest
	Backup   bool          `json:"backup,omitempty"`   // taken for a backup; removed once no longer needed
	Passing  bool          `json:"passing,omitempty"`  // temporary, as for an export; never copied to the other node
	Pause    time.Duration `json:"pause,omitempty"`
	QEMU     string        `json:"qemu"` // QEMU's version
	Disks    []Disk        `json:"disks,omitempty"`
	// DiskIDs tell, by name, a disk that was added to the guest from any other of that name.
	DiskIDs map[string]string `json:"disk_ids,omitempty"`
	// RecoveryPoint is set, together with Passing, in a snapshot for another site.
	RecoveryPoint bool `json:"recovery_point,omitempty"`
	// Files holds a fingerprint of each disk's file if the guest was stopped. A disk is unchanged
	// as long as its fingerprint is the same. An empty string means unknown.
	Files []string `json:"files,omitempty"`
	Bytes int64    `json:"bytes"` // size of the content, excluding holes
	// LeftOut names the settings of the guest that Spec does not hold, so that a restore can report them.
	LeftOut []string `json:"left_out,omitempty"`
	// Encrypted names the disks, and the guest's other files, that Node had on encrypted storage.
	Encrypted []string `json:"encrypted,omitempty"`
}

// Disk describes a disk in a snapshot.
type Disk struct {
	Name string `json:"name"`
	Size int64  `json:"size"` // virtual size in bytes
	// Pool is where the disk was, if it had been moved out of the pool in its spec.
	Pool string `json:"pool,omitempty"`
}

// PlacedSpec returns the spec in which each disk has the pool that it was in.
func (r Record) PlacedSpec() specs.Spec {
	spec := r.Spec
	spec.Disks = slices.Clone(spec.Disks)
	for i := range min(len(r.Disks), len(spec.Disks)) {
		spec.Disks[i].Pool = cmp.Or(r.Disks[i].Pool, spec.Disks[i].Pool)
	}
	return spec
}

// Snapshot describes one stored copy of a snapshot: the metadata that all copies share (Record),
// and the fields that differ between repositories.
type Snapshot struct {
	Record
	Key        string // the snapshot's ID in this repository
	AddedBytes int64  // bytes that the snapshot added to the repository
	// Provenance describes where a backup came from, as passed to CopyAsBackup. It is empty for
	// other snapshots and for older backups.
	Provenance string
}

// maxAncestors limits the length of Record.Before.
const maxAncestors = 64

// SelfAndAncestorIDs returns the IDs of s and its ancestors, nearest first. After s is taken or
// restored, this list becomes the ancestor list (Record.Before) of the guest's next snapshot.
func (s Snapshot) SelfAndAncestorIDs() []string {
	before := append([]string{s.ID}, s.Before...)
	return before[:min(len(before), maxAncestors)]
}

// check rejects a record with an invalid snapshot name, disk name or disk size. The record may come
// from a backend that anybody can write to, and a restore uses the disk names as file names.
func (r Record) check() error {
	if err := CheckName(r.Name); err != nil {
		return err
	}
	for _, d := range r.Disks {
		if d.Name != filepath.Base(d.Name) || !filepath.IsLocal(d.Name) || d.Size < 0 {
			return fmt.Errorf("invalid disk %q of %d bytes", d.Name, d.Size)
		}
	}
	return nil
}

// CheckDisksMatchSpec fails unless the snapshot contains exactly the disks that its guest spec
// lists. A guest can be created only from such a snapshot.
func (r Record) CheckDisksMatchSpec() error {
	same := slices.EqualFunc(r.Disks, r.Spec.Disks, func(has Disk, wants specs.Disk) bool { return has.Name == wants.Name })
	if !same {
		return fmt.Errorf("snapshot %s is damaged: its disks do not match its guest's spec", r.Name)
	}
	return nil
}

var validName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$`)

// CheckName fails if name is not a valid snapshot name.
func CheckName(name string) error {
	if validName.MatchString(name) {
		return nil
	}
	return fmt.Errorf("%q is not a valid snapshot name: use up to 63 letters, digits, dots, dashes and underscores, and begin with a letter or a digit", name)
}

// GenerateName generates a snapshot name from prefix and a time, and appends a number if that name is
// taken.
func GenerateName(prefix string, at time.Time, taken func(name string) bool) string {
	name := prefix + at.Format("20060102-150405")
	for n := 2; ; n++ {
		if !taken(name) {
			return name
		}
		name = fmt.Sprintf("%s%s-%d", prefix, at.Format("20060102-150405"), n)
	}
}

// NearestAncestorID returns the first ID in ancestorIDs that belongs to an existing snapshot, or ""
// if there is none. ancestorIDs must be ordered nearest ancestor first.
func NearestAncestorID(exists func(id string) bool, ancestorIDs []string) string {
	for _, id := range ancestorIDs {
		if exists(id) {
			return id
		}
	}
	return ""
}

package specs

import (
	"crypto/rand"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// LocalPool is the storage pool that every host has: the guests' own directories in the state directory.
const LocalPool = "local"

var poolNamePattern = regexp.MustCompile(`^[a-z0-9][a-z0-9_-]{0,31}$`)

// CheckPoolName returns an error if name cannot be the name of a storage pool.
func CheckPoolName(name string) error {
	switch {
	case !poolNamePattern.MatchString(name):
		return errors.New("use a name of 1 to 32 of a-z, 0-9, '-' and '_'")
	case name == "default" || name == "original":
		return errors.New("`vmctl vm disk move` gives that name another meaning")
	}
	return nil
}

// WithoutPools returns the disks without their pools, which are no part of the virtual hardware.
func WithoutPools(disks []Disk) []Disk {
	disks = slices.Clone(disks)
	for i := range disks {
		disks[i].Pool, disks[i].ReplicaPool = "", ""
	}
	return disks
}

// PoolForCopy returns the pool in which the other host creates its copy of the disk, or "" for that
// host's default pool. ownPool is the pool that holds the disk on this host. After a failover that is
// the replica's pool, and the other copy then belongs in the disk's.
func (d Disk) PoolForCopy(ownPool string) string {
	switch {
	case d.IsFirmwareOrTPM():
		return LocalPool
	case d.ReplicaPool == "" || d.ReplicaPool == ownPool && d.Pool != "":
		return d.Pool
	}
	return d.ReplicaPool
}

// IsShared reports whether the disk has a single copy, in a pool that both hosts use.
func (d Disk) IsShared() bool { return d.Volume != "" }

// HasSharedDisks reports whether any disk is in a shared pool.
func (s Spec) HasSharedDisks() bool { return slices.ContainsFunc(s.Disks, Disk.IsShared) }

// SharedDisks returns the disks that are in shared pools.
func (s Spec) SharedDisks() []Disk {
	return slices.DeleteFunc(slices.Clone(s.Disks), func(d Disk) bool { return !d.IsShared() })
}

// LocalDisks returns the disks of which each host has its own copy. Only they are replicated.
func (s Spec) LocalDisks() []Disk { return slices.DeleteFunc(slices.Clone(s.Disks), Disk.IsShared) }

// NewVolumeName returns a name for a disk in a shared pool. Its random part keeps a restored copy of the
// guest, even in another cluster, away from the original's volume.
func NewVolumeName(guestName, diskName string) string {
	return fmt.Sprintf("%s-%s-%.10s", guestName, diskName, strings.ToLower(rand.Text()))
}

var volumeNamePattern = regexp.MustCompile(`^\w[\w.-]{0,127}$`)

func (s Spec) checkSharedDisks(f *Problems) {
	for _, d := range s.SharedDisks() {
		switch {
		case !volumeNamePattern.MatchString(d.Volume) || d.Pool == "":
			f.Add("disk %q: vmctl chooses the volume of a disk in a shared pool; leave it out", d.Name)
		case s.Protection.ResumesOnFailover():
			f.Add("disk %q: protection %s rolls a replica back to a checkpoint, and the shared pool %s has one copy; use protection restart, or a pool that is not shared, such as pool=%s", d.Name, s.Protection.Level, d.Pool, LocalPool)
		case d.ReplicaPool != "":
			f.Add("disk %q: a disk in the shared pool %s has no replica; leave out replica-pool", d.Name, d.Pool)
		case d.Format != FormatRaw: // during a migration, two QEMUs have the disk open
			f.Add("disk %q: a disk in the shared pool %s must have the format raw", d.Name, d.Pool)
		}
	}
}

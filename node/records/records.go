package records

import (
	"time"

	"vmctl/ha"
	"vmctl/store"
	"vmctl/vm"
)

// Guest is the record of a guest that both nodes store. The owner writes it and sends it to the
// peer. Ownership itself is in the lease core's record.
type Guest struct {
	Spec    vm.Spec   `msgpack:"spec"`
	Epoch   uint64    `msgpack:"epoch"`   // epoch of the owner that wrote the record
	Version uint64    `msgpack:"version"` // incremented by every change within the epoch
	Run     bool      `msgpack:"run"`     // the user wants the guest to run
	Removed bool      `msgpack:"removed"` // tombstone, kept until the peer knows
	Created time.Time `msgpack:"created"`
	// Paused is the user's last pause or unpause of the running guest. It is stored because a
	// failover may resume from an older checkpoint. If it is nil, because there was no such command
	// or an older agent wrote the record, the checkpoint's run state applies.
	Paused *bool `msgpack:"paused,omitempty"`
	// Move is the migration that is in progress or not yet finalized, if any.
	Move *Migration `msgpack:"move,omitempty"`
	// Single is set for an unprotected guest after a migration, successful or not. It tells the
	// peer to delete its copy of the guest.
	Single bool `msgpack:"single,omitempty"`
	// Snapshots are the snapshots from which the guest's state descends, nearest first.
	Snapshots []string `msgpack:"snapshots,omitempty"`
	// Back is when the guest was last rolled back to an earlier state after a crash, or nil if
	// never.
	Back *time.Time `msgpack:"back,omitempty"`
	// Filling is the instant restore that is streaming the guest's disks, if any.
	Filling *InstantRestore `msgpack:"filling,omitempty"`
}

// Migration records a migration and the settings to restore afterwards. The guest has a temporary
// protection level meanwhile.
type Migration struct {
	From       string        `msgpack:"from"` // the source node
	Protection vm.Protection `msgpack:"protection"`
	// Away is set if the guest migrates because the source is being drained. The source then stays
	// the guest's home node, the target of a failback.
	Away bool `msgpack:"away,omitempty"`
	// Still is set if the guest was paused for the migration and must be unpaused afterwards.
	Still bool `msgpack:"still,omitempty"`
	// Takes is the number of bytes that the destination reserves for the disks, or 0 if it already
	// had a replica.
	Takes int64 `msgpack:"takes,omitempty"`
}

// NewerThan reports whether r supersedes other. At the same epoch and version the record with more
// settings wins, because an older vmctl drops settings that it does not know.
func (r Guest) NewerThan(other Guest) bool {
	if r.Epoch != other.Epoch || r.Version != other.Version {
		return r.Epoch > other.Epoch || r.Epoch == other.Epoch && r.Version > other.Version
	}
	return r.newerSettings() > other.newerSettings()
}

// newerSettings counts the record's settings that an older vmctl does not know and would drop.
// Spec.FieldsUnknownToLastRelease covers those that change the machine. The others, such as the
// load balancing settings, are counted here.
func (r Guest) newerSettings() int {
	n := len(r.Spec.FieldsUnknownToLastRelease()) + len(r.Spec.Recovery.ApartFrom)
	if r.Spec.Recovery.Pinned {
		n++
	}
	if r.Spec.Protection.HotSet != 0 {
		n++
	}
	return n
}

// LocalState describes a guest's files on this node. It is not sent to the peer.
type LocalState struct {
	// Replica is set if the disks are a replica, or were one before this node took over. Such disks
	// are raw images in the guest's directory, whatever the spec says.
	Replica bool `msgpack:"replica"`
	// Epoch is the epoch in which this node last ran the guest from these disks, or 0 if never. A
	// replica of a later epoch must not be mixed with them.
	Epoch uint64 `msgpack:"epoch"`
	// Sizes are the disk sizes when the guest last ran here with protection.
	Sizes []DiskSize `msgpack:"sizes"`
	// From is the switchover or failover at which these disks were identical to the previous
	// owner's. If From is nil, the disks may lack some of that owner's writes.
	From *SwitchoverPoint `msgpack:"from,omitempty"`
	// Left is the point at which this node switched the guest over to the peer. It is nil if there
	// was no switchover, or if the disks here have been written to since.
	Left *SwitchoverPoint `msgpack:"left,omitempty"`
	// LeftAt is when this node switched the guest over to the peer. It is valid only if Left is
	// set.
	LeftAt time.Time `msgpack:"left_at,omitempty"`
	// GaveUp is the reason why the agent no longer tries to start the guest, or "".
	GaveUp string `msgpack:"gave_up,omitempty"`
	// Resuming is set while the guest is being resumed from a checkpoint or snapshot. It holds the
	// saved run state, such as "running". If the next agent finds it set, the guest's QEMU process
	// may be only partly resumed.
	Resuming string `msgpack:"resuming,omitempty"`
	// Arriving is set while a post-copy migration to this node is still fetching memory.
	Arriving *IncomingPostCopy `msgpack:"arriving,omitempty"`
	// Giving is the epoch in which a switchover of the running guest began, or 0. If that
	// switchover was interrupted, the guest may still be paused.
	Giving uint64 `msgpack:"giving,omitempty"`
	// Prepared is the epoch of the owner for which this node has set up the replica's disks, or 0
	// if this node has no replica.
	Prepared uint64     `msgpack:"prepared"`
	Disks    []DiskSize `msgpack:"disks"` // sizes of the replica's disks
	// Was holds the previous sizes while the replica's images are being enlarged to Disks, and is
	// nil afterwards.
	Was    []DiskSize `msgpack:"was,omitempty"`
	BootID string     `msgpack:"boot_id"` // this host's boot ID when replication last connected
	// Moved lists the disks of the guest or replica that are not at their default path.
	Moved []RelocatedDisk `msgpack:"moved,omitempty"`
	// UserFiles are the files on this node that the user supplied with path=.
	UserFiles []UserSuppliedDiskFile `msgpack:"user_files,omitempty"`
	// Inodes maps the path of each user-supplied (path=) file that the replica has opened to the
	// file's disk.FileID. It is valid only while Prepared is not 0.
	Inodes map[string]string `msgpack:"inodes,omitempty"`
	// Former lists where the relocated disks were before this node deleted its copy of the guest.
	// They go to the same directories if the guest returns.
	Former []RelocatedDisk `msgpack:"former,omitempty"`
	// Unused lists the source and destination files of relocations. Once no relocation is in
	// progress, those that are not a disk of the guest are deleted.
	Unused []string `msgpack:"unused,omitempty"`
	// Restore is the pending snapshot restore, if any.
	Restore *PendingRestore `msgpack:"restore,omitempty"`
	// Retained is set while the disks that this node wrote before a failover can still be rebuilt,
	// from the replica and a log of the blocks that differ.
	Retained *DivergedBlockLog `msgpack:"retained,omitempty"`
	// Standing is set while a disk relocation keeps the running guest paused, until QEMU has
	// switched to the file that this record names for the disk.
	Standing bool `msgpack:"standing,omitempty"`
}

// HasDisks reports whether this node has a replica of the guest's disks, or the disks of an epoch
// in which it owned the guest.
func (p LocalState) HasDisks() bool { return p.Prepared != 0 || p.Left != nil || p.Epoch != 0 }

// DivergedBlockLog describes the log of blocks in which a former owner's disks, as they were before a
// failover, differ from the replica that replaced them. The log is kept up to date as the replica
// changes.
type DivergedBlockLog struct {
	Epoch    uint64 `msgpack:"epoch"`
	Resynced bool   `msgpack:"resynced"` // the resync has finished, so all blocks that had diverged are in the log
	Diverged int64  `msgpack:"diverged"` // size of the diverged blocks in bytes
	// BootID identifies the host boot during which blocks are added to the log without fsync.
	BootID string `msgpack:"boot_id,omitempty"`
}

// DiskSize is the size of a disk in bytes.
type DiskSize struct {
	Name string `msgpack:"name" json:"name"`
	Size int64  `msgpack:"size" json:"size"`
}

// SwitchoverPoint identifies the state at which an owner released a guest.
type SwitchoverPoint struct {
	Epoch    uint64 `msgpack:"epoch"`
	Sequence uint64 `msgpack:"sequence"` // sequence number of the last checkpoint; 0 if the guest was shut down
}

var (
	Guests        = store.NewTable[Guest]("guests")
	LocalStates   = store.NewTable[LocalState]("places")
	Leases        = store.NewTable[ha.GuestRecord]("leases")
	ClusterConfig = store.NewTable[ha.ClusterConfig]("shared")
	EpochEnds     = store.NewTable[FailoverWriteLossRecord]("ends")
	Verifications = store.NewTable[ReplicaVerification]("verified")
)

// FailoverWriteLossRecord records whether the failover that ended an epoch of a guest lost any
// acknowledged writes, as far as this node knows.
type FailoverWriteLossRecord struct {
	Epoch uint64 `msgpack:"epoch"`
	// Whole is set if the replica that took over had every acknowledged write.
	Whole bool `msgpack:"whole"`
}

// ReplicaVerification is the result of this node's last complete verification of a guest's replica.
type ReplicaVerification struct {
	Time      time.Time `msgpack:"time"`
	State     string    `msgpack:"state"`
	Compared  int64     `msgpack:"compared"`
	Differed  int64     `msgpack:"differed"`
	Repaired  int64     `msgpack:"repaired"`
	Unsettled int64     `msgpack:"unsettled"`
}

// Schema lists the database migrations, oldest first. The first version needs none, because tables
// are created on their first write.
var Schema = []store.SchemaMigration{}

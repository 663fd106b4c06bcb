package records

import (
	"vmctl/ha/wire"
	"vmctl/node/replication/ledger"
)

// The types (purposes) of the replication connections from the node that runs a guest, the primary,
// to the node that holds its replica, the secondary.
const (
	PurposeDisks       = "disks"
	PurposeCheckpoint  = "checkpoint"
	PurposeBoot        = "boot"  // copies the kernel and initrd, which QEMU needs as files
	PurposeCompatCheck = "trial" // checks that the secondary's QEMU can load the guest's state

	PurposeReplicaCheck = "replica-check" // checks the replica's storage before a failover for a failed disk
	PurposeRelease      = "release"       // asks the former owner to confirm that it has stopped writing to shared disks
)

// SharedDiskReleaseRequest is sent by the node that owns a guest at Epoch. A refusal means that the former
// owner may have writes in flight.
type SharedDiskReleaseRequest struct {
	Epoch uint64 `msgpack:"epoch"`
}

// SharedDiskRelease confirms that the former owner has no write to a shared directory in flight.
type SharedDiskRelease struct {
	// Quiesced is set after a live switchover: the guest was paused, its disks were flushed, and it has not
	// run since. Checkpoint is the checkpoint taken in that pause, or 0 with post-copy.
	Quiesced   bool   `msgpack:"quiesced"`
	Checkpoint uint64 `msgpack:"checkpoint"`
}

// ReplicaCheckRequest asks whether the guest could run from the replica of the given epoch. A refusal
// says why not.
type ReplicaCheckRequest struct {
	Epoch uint64 `msgpack:"epoch"`
}

// OpenReplicaRequest is the primary's first message on a replication stream.
type OpenReplicaRequest struct {
	Seat  uint64     `msgpack:"seat,omitempty"` // successive seats of a guest have the same epoch
	Epoch uint64     `msgpack:"epoch"`
	Disks []DiskSize `msgpack:"disks"`
	// Grow asks only to enlarge the replica's disks to the given sizes. No stream follows.
	Grow bool `msgpack:"grow,omitempty"`
	// Seed asks a node outside the guest's pair for a copy that becomes the replica of the next seat.
	Seed bool `msgpack:"seed,omitempty"`
	// From identifies the switchover at which this primary received the guest from the secondary,
	// when both had identical disks. It is nil unless all of the primary's disks derive from that
	// state; the secondary may then have writes that the primary lacks.
	From *SwitchoverPoint `msgpack:"from,omitempty"`
	// Spec identifies the primary's record of the guest. Older versions do not send it.
	Spec *GuestRecordRevision `msgpack:"spec,omitempty"`
	// Pools names, by disk, the pool for a replica that the secondary has yet to create. A disk without
	// an entry goes to the secondary's default pool.
	Pools map[string]string `msgpack:"pools,omitempty"`
}

// GuestRecordRevision identifies one version of a guest's record.
type GuestRecordRevision struct {
	Epoch   uint64 `msgpack:"epoch"`
	Version uint64 `msgpack:"version"`
}

// Revision returns the revision of the record.
func (g Guest) Revision() *GuestRecordRevision { return &GuestRecordRevision{g.Epoch, g.Version} }

// IsAtLeastRevision reports whether the record is at the given revision or a later one.
func (g Guest) IsAtLeastRevision(revision GuestRecordRevision) bool {
	return g.Epoch > revision.Epoch || g.Epoch == revision.Epoch && g.Version >= revision.Version
}

// OpenReplicaResponse is the secondary's reply to an OpenReplicaRequest.
type OpenReplicaResponse struct {
	Replica        []byte `msgpack:"replica"`           // the replica's identity
	RetainsOldData bool   `msgpack:"holds,omitempty"`   // the secondary retains its old data during a resync
	Holes          bool   `msgpack:"holes,omitempty"`   // the secondary reports the holes in its images
	Flushes        bool   `msgpack:"flushes,omitempty"` // the secondary passes the guest's flushes to its drive
	// Ledger describes which generation of the disks the replica holds, so that a resync can skip
	// unchanged data. Older versions do not send it.
	Ledger *ledger.ReplicaResyncState `msgpack:"ledger,omitempty"`
}

// A KindBootFileChunk frame carries up to MaxBootFileChunk bytes of a boot file. An empty frame confirms that
// all files are in place.
const (
	KindBootFileChunk wire.FrameKind = 64
	MaxBootFileChunk                 = 256 << 10
)

// BootFile is one file of a guest's boot directory.
type BootFile struct {
	Name string `msgpack:"name"`
	Size int64  `msgpack:"size"`
	Sum  []byte `msgpack:"sum"` // SHA-256
}

// MissingBootFiles lists the boot files that the secondary lacks.
type MissingBootFiles struct {
	Names []string `msgpack:"names"`
}

// QEMUCompatCheckRequest starts a check whether the partner's QEMU can load a guest's device state.
// The partner answers with its QEMUIdentity. The guest's owner then sends the state as a test, unless
// it has already tested that QEMU with the same virtual hardware.
type QEMUCompatCheckRequest struct {
	// Spec identifies the record whose hardware is checked. Older versions do not send it.
	Spec *GuestRecordRevision `msgpack:"spec,omitempty"`
}

// QEMUIdentity identifies the QEMU that would load the guest's state.
type QEMUIdentity struct {
	QEMU string `msgpack:"qemu"`
}

// QEMUCompatCheckResult reports whether the secondary's QEMU can load the guest's state.
type QEMUCompatCheckResult struct {
	QEMU   string `msgpack:"qemu"`
	Loads  bool   `msgpack:"loads"`
	Reason string `msgpack:"reason"`
}

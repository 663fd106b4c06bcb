package records

import (
	"vmctl/snapshot/ledger"
	"vmctl/snapshot/wire"
)

// Purposes of the connections from a guest's primary to its secondary.
const (
	PurposeDisks       = "disks"
	PurposeCheckpoint  = "checkpoint"
	PurposeBoot        = "boot"  // copies the kernel and initrd, which QEMU needs as files
	PurposeCompatCheck = "trial" // checks that the secondary's QEMU can load the guest's state
)

// OpenReplicaRequest is the primary's first message on a replication stream.
type OpenReplicaRequest struct {
	Epoch uint64     `msgpack:"epoch"`
	Disks []DiskSize `msgpack:"disks"`
	// Grow asks only to enlarge the replica's disks to the given sizes. No stream follows.
	Grow bool `msgpack:"grow,omitempty"`
	// From is the point at which the secondary, then the guest's owner, switched the guest over to
	// this primary. It is set only if all of the primary's disks descend from that point. If From
	// is nil, the primary's disks may lack writes that the secondary has.
	From *SwitchoverPoint `msgpack:"from,omitempty"`
	// Spec identifies the primary's record of the guest. Older versions do not send it.
	Spec *GuestRecordRevision `msgpack:"spec,omitempty"`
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
	Replica []byte `msgpack:"replica"`         // the replica's identity
	Holds   bool   `msgpack:"holds,omitempty"` // the secondary retains its old data during a resync
	Holes   bool   `msgpack:"holes,omitempty"` // the secondary reports the holes in its images
	// Ledger describes which generation of the disks the replica holds, so that a resync can skip
	// unchanged data. Older versions do not send it.
	Ledger *ledger.ReplicaResyncState `msgpack:"ledger,omitempty"`
}

// A KindBootPart frame carries up to MaxBootPart bytes of a boot file. An empty frame confirms that
// all files are in place.
const (
	KindBootPart wire.FrameKind = 64
	MaxBootPart                 = 256 << 10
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

// QEMUCompatCheckRequest starts the check whether the secondary's QEMU can load the guest's state. It
// asks for the identity of that QEMU. The primary then sends the guest's state, unless it already
// knows the result for that QEMU and the guest's hardware.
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

package records

import (
	"time"

	"vmctl/ha/wire"
	"vmctl/node/protocol"
	"vmctl/node/replication/ledger"
)

// The types (purposes) of the replication connections from the node that runs a guest, the primary,
// to the node that holds its replica, the secondary.
const (
	PurposeDisks       = "disks"
	PurposeCheckpoint  = "checkpoint"
	PurposeBoot        = "boot"  // copies the kernel and initrd, which QEMU needs as files
	PurposeCompatCheck = "trial" // checks that the secondary's QEMU can load the guest's state

	PurposeAddedDisk    = "added-disk"    // copies a disk with content before the guest gets it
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
	// DropsCheckpoint asks instead for the invalidation of a stopped guest's checkpoint.
	DropsCheckpoint bool `msgpack:"drops_checkpoint,omitempty"`
	// DropsUpTo extends that invalidation to the checkpoints up to this number, which may still be on their way.
	DropsUpTo uint64 `msgpack:"drops_up_to,omitempty"`
	// ExpectsSwitchover asks instead for a standby with the guest's present VM generation ID.
	ExpectsSwitchover bool `msgpack:"expects_switchover,omitempty"`
	// AwaitsClean delays the answer instead until the replica is marked clean after an offline copy.
	AwaitsClean bool `msgpack:"awaits_clean,omitempty"`
}

// ReplicaCheckResponse answers a ReplicaCheckRequest.
type ReplicaCheckResponse struct {
	// IsBootable confirms that the replica has no checkpoint, and that the secondary boots the guest from it in a failover.
	// Such a secondary obeys OpenReplicaRequest.InSync.
	IsBootable bool `msgpack:"bootable,omitempty"`
}

// OpenReplicaRequest is the primary's first message on a replication stream.
type OpenReplicaRequest struct {
	Seat  uint64     `msgpack:"seat,omitempty"` // successive seats of a guest have the same epoch
	Epoch uint64     `msgpack:"epoch"`
	Disks []DiskSize `msgpack:"disks"`
	// Grow asks only to enlarge the replica's disks to the given sizes. No stream follows.
	Grow bool `msgpack:"grow,omitempty"`
	// InSync says that the replica is not outdated, and that the guest does not run. The secondary refuses rather than give up
	// the replica's content. With Grow, it also creates empty images for new disks.
	InSync bool `msgpack:"in_sync,omitempty"`
	// Copied names a new disk of such a request that PurposeAddedDisk has copied completely.
	Copied string `msgpack:"copied,omitempty"`
	// Alteration is the primary's ledger.Ledger.LastAlteration. For a new one, the secondary saves what the resync overwrites.
	Alteration uint64 `msgpack:"alteration,omitempty"`
	// Crash is the primary's ledger.Ledger.UnresyncedCrash. The secondary saves what the resync overwrites, as far as it has room.
	Crash uint64 `msgpack:"crash,omitempty"`
	// Seed asks a node outside the guest's pair for a copy that becomes the replica of the next seat.
	Seed bool `msgpack:"seed,omitempty"`
	// From identifies the switchover at which this primary received the guest from the secondary,
	// when both had identical disks. It is nil unless all of the primary's disks derive from that
	// state; the secondary may then have writes that the primary lacks.
	From *SwitchoverPoint `msgpack:"from,omitempty"`
	// Spec identifies the primary's record of the guest.
	Spec *GuestRecordRevision `msgpack:"spec,omitempty"`
	// Pools names, by disk, the pool for a replica that the secondary has yet to create. A disk without
	// an entry goes to the secondary's default pool.
	Pools map[string]string `msgpack:"pools,omitempty"`
	// Encrypted names the disks that the primary has on encrypted storage.
	Encrypted []string `msgpack:"encrypted,omitempty"`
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
	protocol.ReplicaFlags

	Replica []byte `msgpack:"replica"` // the replica's identity
	// Ledger describes which generation of the disks the replica holds, so that a resync can skip
	// unchanged data.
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
	// Spec identifies the record whose hardware is checked.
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

// The types (purposes) of the two connections that a post-copy migration opens.
const (
	PurposePostCopy = "arrive" // source to destination: start a QEMU, then load the device state
	PurposePages    = "pages"  // destination to source: fetch memory
)

// PostCopyRequest asks the destination to start a QEMU that waits for the guest.
type PostCopyRequest struct {
	Epoch uint64 `msgpack:"epoch"`
	Token string `msgpack:"token"` // identifies the guest's memory on the source
}

// PostCopyDeviceState carries the device state of the paused guest. The destination replies once
// QEMU has loaded it.
type PostCopyDeviceState struct {
	Devices []byte `msgpack:"devices"`
	Ran     bool   `msgpack:"ran"` // the guest was running and is to be resumed
	// Connections lists the guest's open network connections; see package vm/network.
	Connections []byte `msgpack:"connections,omitempty"`
}

// PostCopyAbort tells the destination that the guest stays on the source.
type PostCopyAbort struct{}

// PostCopyPagesRequest asks the source for a guest's memory. A refusal means that the source does
// not have it.
type PostCopyPagesRequest struct {
	Token string `msgpack:"token"`
	// OnlyAfterSwitchover asks the source to serve the memory only if it has already transferred the guest's
	// ownership to the destination.
	OnlyAfterSwitchover bool `msgpack:"given"`
	// Arrived reports that all memory has been received. No page requests follow.
	Arrived bool `msgpack:"arrived,omitempty"`
}

// IncomingPostCopy identifies the memory that a guest still has to fetch in a post-copy migration to
// this node.
type IncomingPostCopy struct {
	Epoch uint64 `msgpack:"epoch"` // the source's epoch
	Token string `msgpack:"token"`
	From  string `msgpack:"from"` // the source node
}

// StandbyStatus is the status of the QEMU that waits to take over a guest. Owner and partner show it to
// users.
type StandbyStatus struct {
	State  string `msgpack:"state"` // such as model.StandbyReady; empty if not checked yet
	Reason string `msgpack:"reason"`
	// StartFailed is set if the standby's QEMU does not start.
	StartFailed bool `msgpack:"start_failed,omitempty"`
}

// String returns why the standby is not ready.
func (s StandbyStatus) String() string {
	if s.Reason == "" {
		return "it was not ready"
	}
	return s.Reason
}

// ReplicaRecoveryPoint is the earlier state from which a guest would start if an operator promoted
// its out-of-sync replica. Such a replica is never promoted automatically. The secondary determines
// the state and reports it to the primary.
type ReplicaRecoveryPoint struct {
	To    string    `msgpack:"to"` // such as model.FallbackCheckpoint; empty if the replica is in sync
	Time  time.Time `msgpack:"time"`
	Bytes int64     `msgpack:"bytes"` // space used to retain this state
	// Unflushed is set if the host crashed or lost power while the disks were being written.
	Unflushed bool `msgpack:"unflushed,omitempty"`
	// Damage says why the replica cannot be promoted at all, until it is rebuilt.
	Damage string `msgpack:"damage,omitempty"`
}

// DivergedDisks are a guest's disks as this node last wrote them before a failover. They may hold
// writes that no other node has.
type DivergedDisks struct {
	Epoch uint64    `msgpack:"epoch"`
	Path  string    `msgpack:"path"`
	Bytes int64     `msgpack:"bytes"` // space used
	Since time.Time `msgpack:"since"`
	// ReplicaComplete is set if the node that took over had every acknowledged write, so that the failover
	// lost no more than the guest's protection level allows.
	ReplicaComplete bool `msgpack:"whole,omitempty"`
	// Superseded is set if a switchover has left the disks, which could not become the replica. They are only a second copy until that is in sync.
	Superseded bool `msgpack:"superseded,omitempty"`
	// OwnerAltered is set if the new owner's images were altered before they had been copied back, or may lack an edit of these
	// disks, so that these may be the only good ones.
	OwnerAltered bool `msgpack:"owner_altered,omitempty"`
	// Blocks is set if the disks are not a full copy, but only the blocks that differ from this
	// node's replica. Inexact is set if the replica has since changed without its old blocks being
	// saved, so the disks cannot be rebuilt exactly. See api.DivergedDisks.
	Blocks  bool `msgpack:"blocks,omitempty"`
	Inexact bool `msgpack:"inexact,omitempty"`
}

// DependsOnReplica reports whether the disks may be the only copy of acknowledged writes, and are exact only while the guest
// does not run from their node's replica.
func (d DivergedDisks) DependsOnReplica() bool {
	return d.Blocks && !d.Inexact && !d.ReplicaComplete && !d.IsOfReplica()
}

// IsOfReplica reports whether the disks are a replica as it was before it followed an alteration, whose number is in Epoch.
// With ReplicaComplete, it has only followed an owner that had crashed.
func (d DivergedDisks) IsOfReplica() bool { return d.Epoch >= ledger.FirstAlteration }

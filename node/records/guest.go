package records

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"slices"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/node/operation"
	"vmctl/node/protocol"
	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
)

// Guest is a guest's configuration and desired state, which all nodes store. The node that owns
// the guest writes the record and sends it to the others. Which node that is, is stored separately,
// in ha.GuestRecord.
type Guest struct {
	Spec    specs.Spec `msgpack:"spec"`
	Epoch   uint64     `msgpack:"epoch"`   // epoch of the owner that wrote the record
	Version uint64     `msgpack:"version"` // incremented by every change within the epoch
	Run     bool       `msgpack:"run"`     // the user wants the guest to run
	Removed bool       `msgpack:"removed"` // tombstone, kept until all nodes know
	Created time.Time  `msgpack:"created"`
	// Paused records whether the user last paused (true) or unpaused (false) the guest. It
	// overrides the run state in a checkpoint, which may predate that command. It is nil if there
	// was no such command.
	Paused *bool `msgpack:"paused,omitempty"`
	// Migration is the migration that is in progress or not yet finalized, if any.
	Migration *Migration `msgpack:"move,omitempty"`
	// NeedsNoReplica tells the partner to delete its copy of the guest. It is set when the migration of an
	// unprotected guest has ended, successfully or not, because such a guest needs only one copy.
	NeedsNoReplica bool `msgpack:"single,omitempty"`
	// Snapshots are the snapshots from which the guest's state descends, nearest first.
	Snapshots []string `msgpack:"snapshots,omitempty"`
	// RolledBackAt is when the guest was last rolled back to an earlier state after a crash, or nil if
	// never.
	RolledBackAt *time.Time `msgpack:"back,omitempty"`
	// RenewedGenerationID is the VM generation ID since the guest's last rollback; see GenerationID.
	RenewedGenerationID string `msgpack:"generation_id,omitempty"`
	// InstantRestore is the instant restore that is streaming the guest's disks, if any.
	InstantRestore *InstantRestore `msgpack:"filling,omitempty"`
	// DuePools names, by disk, the pool to which a disk moves once it is streamed. The map is replaced, never modified.
	DuePools map[string]string `msgpack:"due_pools,omitempty" json:",omitempty"`
	// DiskIDs tell a disk that was added from an earlier one of the same name. The map is replaced, never modified.
	DiskIDs map[string]string `msgpack:"disk_ids,omitempty" json:",omitempty"`
	// Placement is nil in a pair.
	Placement *Placement `msgpack:"placement,omitempty"`
	// Takeovers are the latest changes of owner, oldest first.
	Takeovers []Takeover `msgpack:"takeovers,omitempty"`
	// Operations are the commands that have begun and not ended; see StoredOperations.
	Operations operation.List `msgpack:"operations,omitempty"`
	// Inherited identifies the record that the present owner found when it took the guest over.
	Inherited *InheritedRecord `msgpack:"inherited,omitempty"`
	// Pending holds the changes for the next start.
	Pending *specs.Pending `msgpack:"pending,omitempty"`
	// AlteredSeats are the latest seats that ended after an alteration of the owner's disks, oldest first.
	AlteredSeats []AlteredSeat `msgpack:"altered_seats,omitempty"`
	// BootMTUs lasts through failovers, migrations and reboots, until the guest is stopped.
	BootMTUs specs.BootMTUs `msgpack:"boot_mtus,omitempty" json:",omitempty"`
	// BootedAt is when the guest last booted or was restored. It lasts through migrations, and failovers that resume.
	BootedAt time.Time `msgpack:"booted_at,omitempty" json:",omitzero"`
	// VerifiedAt is when the last complete verification of the replica began, on whichever owner.
	VerifiedAt time.Time `msgpack:"verified_at,omitempty" json:",omitzero"`
	// HoldsAutostart is set until the first boot of a guest whose original may run in another cluster.
	HoldsAutostart bool `msgpack:"holds_autostart,omitempty" json:",omitempty"`
	// AfterShutdown is set once the running guest has been asked to shut down, and is nevertheless meant to run. Like that
	// request, it lasts through migrations and failovers, until the guest boots.
	AfterShutdown AfterShutdown `msgpack:"after_shutdown,omitempty" json:",omitempty"`
	// IsFromEncrypted is set once a host with an encrypted state directory has sent the record; see ToStore.
	IsFromEncrypted bool `msgpack:"from_encrypted,omitempty" json:",omitempty"`
	// LacksSecrets is set in a copy that has placeholders for its specs.Secrets. A node with such a copy holds no replica.
	LacksSecrets bool `msgpack:"lacks_secrets,omitempty" json:",omitempty"`
	// AwaitsSecrets is set in a copy whose node may store the secrets, but has none or those of an earlier version.
	AwaitsSecrets bool `msgpack:"awaits_secrets,omitempty" json:",omitempty"`
}

// OwnProtection returns the protection that the user has configured. During a migration, the spec may have a higher level.
func (r Guest) OwnProtection() specs.Protection {
	if r.Migration != nil {
		return r.Migration.Protection
	}
	return r.Spec.Protection
}

// OwnSpec returns the spec as the user has configured it; see OwnProtection.
func (r Guest) OwnSpec() specs.Spec {
	r.Spec.Protection = r.OwnProtection()
	return r.Spec
}

// InheritedRecord identifies a version of a guest record, and its spec.
type InheritedRecord struct {
	Epoch    uint64 `msgpack:"epoch"`
	Version  uint64 `msgpack:"version"`
	SpecHash []byte `msgpack:"spec_hash"`
}

// BeginEpoch makes the record the first one of a new owner.
func (r *Guest) BeginEpoch(epoch uint64) {
	r.Inherited = &InheritedRecord{r.Epoch, r.Version, r.specHash()}
	r.Epoch, r.Version = epoch, 0
}

// Lacks reports whether r's owner has taken the guest over without a change of the spec that earlier has.
func (r Guest) Lacks(earlier Guest) bool {
	from := r.Inherited
	return from != nil && from.Epoch == earlier.Epoch && from.Version < earlier.Version && !bytes.Equal(from.SpecHash, earlier.specHash())
}

func (r Guest) specHash() []byte {
	spec := r.OwnSpec()
	if spec.Protection.DeclinesDurable() { // release 0.5.0 stores that as unset
		spec.Protection.Durable = nil
	}
	spec.Protection.AllowUnencrypted = false // that release drops it

	data, _ := json.Marshal(spec) // unlike msgpack, JSON sorts the labels
	if r.Pending != nil {
		pending, _ := json.Marshal(r.Pending)
		data = append(data, pending...)
	}
	sum := sha256.Sum256(data)
	return sum[:8]
}

// BorrowsCheckpoints reports whether the guest has checkpoints only as the rounds of a migration.
func (r Guest) BorrowsCheckpoints() bool {
	return r.Spec.Protection.ResumesOnFailover() && !r.OwnProtection().ResumesOnFailover()
}

// Migration records a migration in progress. A migration temporarily changes the guest's protection
// level in order to replicate it; Protection is the setting to restore afterwards.
type Migration struct {
	From       string           `msgpack:"from"` // the source node
	Protection specs.Protection `msgpack:"protection"`
	// KeepsHome is set if the guest leaves only for a time, as in a drain. The source then stays its home.
	KeepsHome bool `msgpack:"away,omitempty"`
	// UnpauseAfter is set if the guest was paused for the migration and must be unpaused afterwards.
	UnpauseAfter bool `msgpack:"still,omitempty"`
	// ReservedBytes is the number of bytes that the destination reserves for the disks, or 0 if it already
	// had a replica.
	ReservedBytes int64 `msgpack:"takes,omitempty"`
	// KeepsMirrors is set if the disk replication of a guest with protection restart continues unchanged, and the
	// rounds of the migration are sent beside it.
	KeepsMirrors bool `msgpack:"keeps_mirrors,omitempty"`
}

// NewerThan reports whether guest record r supersedes other. Of two copies of the same version, the
// one with the secrets wins, and then the one with more settings, because a node on the previous release drops
// unknown settings from its copy.
func (r Guest) NewerThan(other Guest) bool {
	if r.Epoch != other.Epoch || r.Version != other.Version {
		return r.Epoch > other.Epoch || r.Epoch == other.Epoch && r.Version > other.Version
	}
	if r.HasCurrentSecrets() != other.HasCurrentSecrets() {
		return r.HasCurrentSecrets()
	}
	return r.newerSettings() > other.newerSettings()
}

// newerSettings counts the settings in the record that a node on the previous release does not know
// and would drop: new hardware settings, new load balancing and protection settings, the takeovers and the operations.
func (r Guest) newerSettings() int {
	n := protocol.CountSettings(r.Spec) + len(r.Spec.Recovery.ApartFrom) + len(r.Takeovers) + len(r.Operations) + len(r.AlteredSeats)
	n += len(r.BootMTUs) + len(r.DiskIDs)
	if r.Pending != nil {
		n++
	}
	if r.Spec.Restart.StopTimeoutSeconds != 0 {
		n++
	}
	if r.Spec.Recovery.Pinned {
		n++
	}
	if r.Spec.Protection.HotSet != 0 {
		n++
	}
	if r.Spec.Protection.FastFailover {
		n++
	}
	return n
}

// HardwareHash returns a hash of the parts of a spec that define the virtual hardware, which
// determines whether saved device state is compatible. The owner and its partner compare it, so its computation
// must not change.
func HardwareHash(spec specs.Spec) []byte {
	spec.Protection, spec.Restart, spec.Recovery, spec.Autostart = specs.Protection{}, specs.Restart{}, specs.Recovery{}, false
	spec.Isolation, spec.Standby, spec.CDROMs = "", nil, specs.WithoutCDMedia(spec.CDROMs)
	spec.Limits, spec.Disks = specs.Limits{}, specs.WithoutPools(spec.Disks)
	spec.Name, spec.OriginalName = cmp.Or(spec.OriginalName, spec.Name), ""
	spec.Description, spec.Labels, spec.Template, spec.Devices = "", nil, false, spec.DeviceHardware()
	spec.Locked = false
	spec = spec.WithoutWalls()
	if spec.CloudInit != nil { // the seed disk's content is not device state
		spec.CloudInit = new(cloudinit.CloudInit)
	}
	data, err := msgpack.Marshal(spec)
	if err != nil {
		return nil
	}
	sum := sha256.Sum256(data)
	return sum[:]
}

// HardwareDiffers reports whether two specs define different virtual hardware.
func HardwareDiffers(a, b specs.Spec) bool { return !bytes.Equal(HardwareHash(a), HardwareHash(b)) }

// Takeover is a new owner's statement of what it has kept of the writes that its replica received from the
// former owner. It is made only when those writes are durable. The former owner cannot know this by itself: its
// replica may have been in sync, and then have been rolled back to a checkpoint.
type Takeover struct {
	Epoch uint64     `msgpack:"epoch"` // the former owner's epoch
	Kept  KeptWrites `msgpack:"kept"`
}

// KeptWrites says which of a replica's writes a takeover has kept.
type KeptWrites string

// Values of KeptWrites.
const (
	KeptAll          KeptWrites = "all"
	KeptToCheckpoint KeptWrites = "checkpoint" // a rollback or a power cut has cost writes, as the guest's protection level allows
	KeptUnknown      KeptWrites = "unknown"    // a resync was incomplete, or the replica may have lost any of its last writes
)

// maxTakeovers limits Guest.Takeovers. A former owner whose epoch is not listed keeps its disks.
const maxTakeovers = 8

// KeptOf returns what the takeover that ended an epoch has kept, or "" if its owner has not said so.
func (r Guest) KeptOf(epoch uint64) KeptWrites {
	if i := slices.IndexFunc(r.Takeovers, func(t Takeover) bool { return t.Epoch == epoch }); i >= 0 {
		return r.Takeovers[i].Kept
	}
	return ""
}

// AddTakeover lists a takeover in the record, unless its epoch is listed already.
func (r *Guest) AddTakeover(t Takeover) {
	if r.KeptOf(t.Epoch) == "" {
		r.Takeovers = slices.Concat(r.Takeovers[max(0, len(r.Takeovers)+1-maxTakeovers):], []Takeover{t})
	}
}

// GuestRecordVersion holds the parts of a guest record that decide which of two records is newer.
// Its field NewerSettings is the number of settings in the record that an older vmctl would drop.
type GuestRecordVersion struct {
	Epoch         uint64 `msgpack:"e"`
	Number        uint64 `msgpack:"n"`
	NewerSettings int    `msgpack:"w,omitempty"`
	Removed       bool   `msgpack:"r,omitempty"`
}

// VersionOf returns the version of a record. A copy that lacks its secrets is outdated only while it awaits them, because the
// other nodes send a record until its version is equal.
func VersionOf(record Guest) GuestRecordVersion {
	version := GuestRecordVersion{record.Epoch, record.Version, record.newerSettings(), record.Removed}
	if record.AwaitsSecrets {
		version.NewerSettings = -1
	}
	return version
}

// NewerThan reports whether v supersedes other, by the same rule as Guest.NewerThan.
func (v GuestRecordVersion) NewerThan(other GuestRecordVersion) bool {
	return cmp.Or(cmp.Compare(v.Epoch, other.Epoch), cmp.Compare(v.Number, other.Number), cmp.Compare(v.NewerSettings, other.NewerSettings)) > 0
}

// AlteredSeat tells a former partner not to delete a replica that has not followed an alteration; see OpenReplicaRequest.Alteration.
type AlteredSeat struct {
	Seat       uint64 `msgpack:"seat"`
	Epoch      uint64 `msgpack:"epoch"`
	Partner    string `msgpack:"partner"`
	Alteration uint64 `msgpack:"alteration"`
}

// AddAlteredSeat lists a seat that is about to end, unless its alteration belongs to an earlier one.
func (r *Guest) AddAlteredSeat(a AlteredSeat) {
	const maxSeats = 16
	if !slices.ContainsFunc(r.AlteredSeats, func(listed AlteredSeat) bool { return listed.Alteration == a.Alteration }) {
		r.AlteredSeats = slices.Concat(r.AlteredSeats[max(0, len(r.AlteredSeats)+1-maxSeats):], []AlteredSeat{a})
	}
}

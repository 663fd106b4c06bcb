package records

import (
	"time"

	"vmctl/snapshot/schedule"
	"vmctl/store"
	"vmctl/vm/specs"
)

// BackupCatalogEntry is an entry of the backup catalog, which all nodes store. Changed and History are as in a Setting.
type BackupCatalogEntry struct {
	Changed time.Time `msgpack:"changed"`
	Removed bool      `msgpack:"removed,omitempty"` // the entry was deleted; the tombstone stays because a node may be unreachable
	// At most one of these fields is set.
	Target      *BackupTarget `msgpack:"place,omitempty"`
	Guest       *BackupStatus `msgpack:"guest,omitempty"`
	Plan        *BackupPlan   `msgpack:"plan,omitempty"`
	RestoreTest *RestoreTest  `msgpack:"trial,omitempty"`

	Damage *DamagedBackups `msgpack:"damage,omitempty"`

	History *History `msgpack:"history,omitempty"` // of a target or plan
}

// NewerThan reports whether catalog entry b supersedes other. The later change wins. Of two copies
// of the same change to a backup target, the one that has SessionToken, CA or OtherKeys wins,
// because a stored copy may lack those fields.
func (b BackupCatalogEntry) NewerThan(other BackupCatalogEntry) bool {
	if b.Changed.Equal(other.Changed) && b.Target != nil && other.Target != nil {
		return b.Target.SessionToken+b.Target.CA+b.Target.OtherKeys != "" && other.Target.SessionToken+other.Target.CA+other.Target.OtherKeys == ""
	}
	return b.Changed.After(other.Changed)
}

// BackupTarget is a repository that stores backups.
type BackupTarget struct {
	Name string `msgpack:"name"`
	URL  string `msgpack:"url"`
	Key  string `msgpack:"key,omitempty"` // encrypts the repository
	// OtherKeys are the encryption keys of further repositories at the same path, as when several
	// removable disks take turns at one mount point. The keys are separated by NUL bytes.
	OtherKeys string `msgpack:"other_keys,omitempty"`
	// Credentials and settings of an S3 bucket.
	AccessKey string `msgpack:"access_key,omitempty"`
	SecretKey string `msgpack:"secret_key,omitempty"`
	Region    string `msgpack:"region,omitempty"`

	SessionToken string `msgpack:"session_token,omitempty"`
	CA           string `msgpack:"ca,omitempty"` // certificates in PEM

	Limit int64 `msgpack:"limit,omitempty"` // maximum size of all backups in bytes; 0 for no limit

	Lock time.Duration `msgpack:"-"` // from the target's BackupLock
}

// BackupLock is the period of a target's object lock. It is a setting of its own, under the target's name, because a node of
// release 0.5.0 would drop a field of the target.
type BackupLock struct {
	URL    string        `msgpack:"url"` // the lock is void for a later target of that name elsewhere
	Period time.Duration `msgpack:"period"`
}

// BackupLockStatus is what the nodes have achieved for a BackupLock. They share it under the target's name.
type BackupLockStatus struct {
	URL string `msgpack:"url"`
	// Until, Listed and KeepsHidden are those of a repository.LockState.
	Until       time.Time `msgpack:"until,omitempty"`
	Listed      time.Time `msgpack:"listed,omitempty"`
	KeepsHidden bool      `msgpack:"keeps_hidden,omitempty"`
	// Node has last inspected the target, and has found Damage, if any.
	Node      string    `msgpack:"node"`
	Inspected time.Time `msgpack:"inspected"`
	Damage    string    `msgpack:"damage,omitempty"`
	Expired   time.Time `msgpack:"expired,omitempty"` // when space was last freed
}

// BackupStatus is the state of one guest's backups on one backup target. Target is the target's
// name.
type BackupStatus struct {
	VM     string `msgpack:"vm"`
	Target string `msgpack:"place"`
	// Last is the time of the newest backup on the target, or zero if there is none.
	Last   time.Time `msgpack:"last,omitempty"`
	LastID string    `msgpack:"last_id,omitempty"`
	// Sequence orders the guest's LastID among those of its other targets, whatever their dates. 0 means unknown.
	Sequence uint64 `msgpack:"sequence,omitempty"`
	// Waiting is the ID of the snapshot that has yet to be copied to the target, if any.
	Waiting string    `msgpack:"waiting,omitempty"`
	Since   time.Time `msgpack:"since,omitempty"`
	Failure string    `msgpack:"failure,omitempty"` // why the copy has not succeeded yet
	Full    bool      `msgpack:"full,omitempty"`    // the failure is due to a full target
	// Begun is the start of the last scheduled run.
	Begun time.Time `msgpack:"begun,omitempty"`
	// RestoreTest is the last restore test. It is stored in a separate record, because any node may
	// run a test, while only the guest's owner writes the BackupStatus.
	RestoreTest *RestoreTest `msgpack:"-"`
}

// DamagedBackups lists the damaged backups found by the last check of a target.
type DamagedBackups struct {
	Target string   `msgpack:"place"`
	IDs    []string `msgpack:"ids"`
}

// DamagedBackupsKey returns the key of a target's DamagedBackups.
func DamagedBackupsKey(target string) string { return "damage/" + target }

// BackupFlagKeyPrefix starts the keys of backup catalog entries that serve as flags and have no
// content.
const BackupFlagKeyPrefix = "mark/"

// StandaloneBackupOriginKey returns the key of a flag in the backup catalog. The flag marks backups
// written under originID as this cluster's own: one of its nodes wrote them before it joined a
// cluster.
func StandaloneBackupOriginKey(originID string) string {
	return BackupFlagKeyPrefix + "origin/" + originID
}

// RestoredGuestFlagKey returns the key of the flag in the backup catalog that says that a restore
// created the guest.
func RestoredGuestFlagKey(guestUUID string, fromOtherCluster bool) string {
	if fromOtherCluster {
		return BackupFlagKeyPrefix + "foreign/" + guestUUID
	}
	return BackupFlagKeyPrefix + "restored/" + guestUUID
}

// FormerBackupURLPrefix starts the flags in the backup catalog that have the URL of a removed target, which stored events may quote.
const FormerBackupURLPrefix = BackupFlagKeyPrefix + "former-url/"

// Backups is the backup catalog. Its keys combine the kind of entry and its name; see the Key
// functions.
var Backups = store.NewTable[BackupCatalogEntry]("backups")

// BackupTargetKey returns the key of a BackupTarget.
func BackupTargetKey(targetName string) string { return "place/" + targetName }

// BackupStatusKey returns the key of a guest's BackupStatus on a target.
func BackupStatusKey(guestUUID, target string) string { return "guest/" + guestUUID + "/" + target }

// BackupPlan is the schedule and retention policy for backups to one backup target. Target is the
// target's name.
type BackupPlan struct {
	Target   string          `msgpack:"place"`
	VM       string          `msgpack:"vm,omitempty"` // empty for all guests without their own plan on the target
	Schedule string          `msgpack:"schedule"`     // empty for manual backups only
	Keep     schedule.Policy `msgpack:"keep"`
	NoMemory bool            `msgpack:"no_memory,omitempty"`
	Quiesce  *bool           `msgpack:"quiesce,omitempty"` // nil unless the user has chosen
	Since    time.Time       `msgpack:"since"`             // runs due before this time do not count as missed
	// VMName is the guest's name when the plan was set. It identifies the plan after the guest's removal.
	VMName string `msgpack:"vm_name,omitempty"`
}

// RestoreTest is the result of the last attempt to start a guest from a backup.
type RestoreTest struct {
	VM       string        `msgpack:"vm"`
	Target   string        `msgpack:"place"`
	ID       string        `msgpack:"id"`   // ID of the tested backup
	Captured time.Time     `msgpack:"made"` // the point in time that the backup captures
	Time     time.Time     `msgpack:"time"`
	Took     time.Duration `msgpack:"took"` // from the start until the guest's first sign of life
	Failed   string        `msgpack:"failed,omitempty"`
}

// BackupPlanKey returns the key of a guest's plan on a target, or of the target's default plan if
// guestUUID is empty.
func BackupPlanKey(target, guestUUID string) string { return "plan/" + target + "/" + guestUUID }

// RestoreTestKey returns the key of a guest's last RestoreTest on a target.
func RestoreTestKey(guestUUID, target string) string { return "trial/" + guestUUID + "/" + target }

// PassedTestKeyPrefix starts the keys that PassedTestKey returns.
const PassedTestKeyPrefix = "passed/"

// PassedTestKey returns the key of a guest's last RestoreTest on a target that has passed. It exists while later tests fail.
func PassedTestKey(guestUUID, target string) string {
	return PassedTestKeyPrefix + guestUUID + "/" + target
}

// InstantRestore identifies the backup of an instant restore, in which a guest runs while its disks
// are still being streamed from the backup. All nodes store the record until the disks are
// complete, so that none deletes that backup.
type InstantRestore struct {
	Target string     `msgpack:"place" json:"place"`
	Backup string     `msgpack:"backup" json:"backup"` // the backup's ID
	Key    string     `msgpack:"key" json:"key"`       // the backup's object key on the backup target
	Time   time.Time  `msgpack:"time" json:"time"`     // the point in time that the backup captures
	Disks  []DiskSize `msgpack:"disks" json:"disks"`
	// OnCrash and Protection are applied to the guest when the restore completes.
	OnCrash    string           `msgpack:"on_crash" json:"on_crash"`
	Protection specs.Protection `msgpack:"protection" json:"protection"`
	// Complete is set once the disks are complete.
	Complete bool `msgpack:"whole,omitempty" json:"whole,omitempty"`
	// Bytes is the size of the backup's data, or 0 if it is unknown.
	Bytes int64 `msgpack:"bytes,omitempty" json:"bytes,omitempty"`
	// Failback is applied together with Protection, which it needs.
	Failback string `msgpack:"failback,omitempty" json:"failback,omitempty"`
	// Lost lists, in order, what was given up and read as zeroes.
	Lost []LostRange `msgpack:"lost,omitempty" json:"lost,omitempty"`
}

// LostRange is a range of a disk of which no copy was intact.
type LostRange struct {
	Disk   string `msgpack:"disk" json:"disk"`
	Offset int64  `msgpack:"offset" json:"offset"`
	Length int64  `msgpack:"length" json:"length"`
}

// PeerSnapshotCopyStatus tracks another node's copy of a snapshot.
type PeerSnapshotCopyStatus struct {
	// Created is set once this node has created the copy. It is not created again if the user removes
	// it.
	Created bool `msgpack:"made"`
	// Installation identifies the host that has got the copy. One that has replaced it needs another.
	Installation uint64 `msgpack:"installation,omitempty" json:",omitempty"`
	// Remove is set if the copy must be removed as soon as that node is reachable.
	Remove bool `msgpack:"remove,omitempty"`
}

// SnapshotCopies stores, by snapshot ID, the status of each snapshot's copy on another node.
var SnapshotCopies = store.NewTable[PeerSnapshotCopyStatus]("snapshots")

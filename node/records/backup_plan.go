package records

import (
	"time"

	"vmctl/snapshot/schedule"
)

// BackupPlan is the schedule and retention policy for backups to one backup target. Target is the
// target's name.
type BackupPlan struct {
	Target   string          `msgpack:"place"`
	VM       string          `msgpack:"vm,omitempty"` // empty for all guests without their own plan on the target
	Schedule string          `msgpack:"schedule"`     // empty for manual backups only
	Keep     schedule.Policy `msgpack:"keep"`
	NoMemory bool            `msgpack:"no_memory,omitempty"`
	Quiesce  bool            `msgpack:"quiesce,omitempty"`
	Since    time.Time       `msgpack:"since"` // runs due before this time do not count as missed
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

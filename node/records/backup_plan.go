package records

import (
	"time"

	"vmctl/snapshot/schedule"
)

// BackupPlan says when guests are backed up to a place by themselves, and which of their
// backups stay there.
type BackupPlan struct {
	Place    string          `msgpack:"place"`
	VM       string          `msgpack:"vm,omitempty"` // empty: all guests that have no plan of their own there
	Schedule string          `msgpack:"schedule"`     // empty: only by hand
	Keep     schedule.Policy `msgpack:"keep"`
	NoMemory bool            `msgpack:"no_memory,omitempty"`
	Quiesce  bool            `msgpack:"quiesce,omitempty"`
	Since    time.Time       `msgpack:"since"` // runs before are not missed ones
}

// BackupTrial is the last try to start a backup.
type BackupTrial struct {
	VM     string        `msgpack:"vm"`
	Place  string        `msgpack:"place"`
	ID     string        `msgpack:"id"`   // of the backup
	Made   time.Time     `msgpack:"made"` // when the guest was as it has it
	Time   time.Time     `msgpack:"time"`
	Took   time.Duration `msgpack:"took"` // from the start to the first word
	Failed string        `msgpack:"failed,omitempty"`
}

// BackupPlanKey is that of a guest's plan in a place, or of all guests' with an empty vm.
func BackupPlanKey(place, vm string) string { return "plan/" + place + "/" + vm }

// BackupTrialKey is that of the last trial of a guest's backups in a place.
func BackupTrialKey(vm, place string) string { return "trial/" + vm + "/" + place }

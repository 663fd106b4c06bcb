package records

import (
	"time"

	"vmctl/vm"
)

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
	OnCrash    string        `msgpack:"on_crash" json:"on_crash"`
	Protection vm.Protection `msgpack:"protection" json:"protection"`
	// Complete is set once the disks are complete.
	Complete bool `msgpack:"whole,omitempty" json:"whole,omitempty"`
}

package records

import (
	"time"

	"vmctl/vm"
)

// InstantRestore identifies the backup from which a guest streams its missing disk blocks. It
// exists until the disks are complete. Both nodes store it, so that neither deletes that backup.
type InstantRestore struct {
	Place  string     `msgpack:"place" json:"place"`
	Backup string     `msgpack:"backup" json:"backup"` // the backup's ID
	Key    string     `msgpack:"key" json:"key"`       // the backup's key on the target that Place names
	Time   time.Time  `msgpack:"time" json:"time"`     // the point in time that the backup captures
	Disks  []DiskSize `msgpack:"disks" json:"disks"`
	// OnCrash and Protection are applied to the guest when the restore completes.
	OnCrash    string        `msgpack:"on_crash" json:"on_crash"`
	Protection vm.Protection `msgpack:"protection" json:"protection"`
	// Whole is set once the disks are complete.
	Whole bool `msgpack:"whole,omitempty" json:"whole,omitempty"`
}

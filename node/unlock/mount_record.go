package unlock

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"

	"vmctl/store/durable"
	"vmctl/store/mounts"
)

// MountRecord is the path of a file that remembers the volume of a state directory, for volumes that are not in /etc/fstab.
type MountRecord string

type stateMount struct {
	StateDir   string `json:"state-dir"`
	MountPoint string `json:"mount-point"`
}

func (r MountRecord) read() (last stateMount) {
	data, _ := os.ReadFile(string(r))
	_ = json.Unmarshal(data, &last) // without a record, nothing is known
	return last
}

// Obstacle says that the state directory's last volume is not mounted, or returns "". A database below the bare mount
// point changes nothing: it is left from before the move to the volume, and its votes are stale.
func (r MountRecord) Obstacle(stateDir string) string {
	stateDir, _ = filepath.Abs(stateDir)
	if last := r.read(); last.StateDir == stateDir && !isMounted(last.MountPoint) {
		return fmt.Sprintf("%s was mounted at the last start, but is not mounted now (if that volume is gone for good, delete %s)", last.MountPoint, r)
	}
	return ""
}

// Save records the volume that holds the state directory, unless it holds the record too.
func (r MountRecord) Save(stateDir string) error {
	table, err := mounts.Read()
	if err != nil {
		return err
	}
	mountPoint := func(path string) string { return table.Holding(filepath.Join(mounts.Resolve(path))).Mountpoint }
	stateDir, _ = filepath.Abs(stateDir)
	now := stateMount{stateDir, mountPoint(stateDir)}
	if now.MountPoint == "/" || now.MountPoint == mountPoint(string(r)) {
		now = stateMount{}
	}
	if now == r.read() {
		return nil
	}
	return durable.FileSystem{}.WriteJSON(string(r), now)
}

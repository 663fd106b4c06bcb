package unlock

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"vmctl/vm"
)

// GuestsMount is the MountRecord of a drive at vm.GuestsDir. It is kept in the state directory.
type GuestsMount struct {
	record MountRecord
	dir    string
}

// GuestsMountOf returns the GuestsMount of a state directory.
func GuestsMountOf(stateDir string) GuestsMount {
	return GuestsMount{record: MountRecord(filepath.Join(stateDir, "guests-mount.json")), dir: vm.GuestsDir(stateDir)}
}

// Obstacle says that the recorded drive is not mounted, or returns "".
func (g GuestsMount) Obstacle() string { return g.record.Obstacle(g.dir) }

// Keep records the drive that is mounted now. An absent one stays in the record.
func (g GuestsMount) Keep() error {
	if g.Obstacle() != "" {
		return nil
	}
	return g.record.Save(g.dir)
}

// Forget ends the wait for the recorded drive.
func (g GuestsMount) Forget() error {
	err := os.Remove(string(g.record))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

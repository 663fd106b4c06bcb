package lab

import (
	"errors"
	"fmt"
	"path/filepath"

	"vmctl/packaging/lab/drive"
)

// MountStateDrive puts the host's state directory, and with it the default pool, on a drive of its
// own. It must be called before the host first starts.
func (h *Host) MountStateDrive(config drive.Config) (*drive.Drive, error) {
	return h.addDrive(h.StateDir(), config)
}

// MountPoolDrive gives the host a drive with a file system for a directory pool, at the drive's
// MountPoint. The agent sees only the mounts that were there when it started.
func (h *Host) MountPoolDrive(name string, config drive.Config) (*drive.Drive, error) {
	return h.addDrive(h.dir+"-"+name, config)
}

// AttachDrive gives the host a drive without a file system.
func (h *Host) AttachDrive(config drive.Config) (*drive.Drive, error) { return h.addDrive("", config) }

// addDrive creates a drive that loses power with the host.
func (h *Host) addDrive(mountPoint string, config drive.Config) (*drive.Drive, error) {
	d, err := drive.New(fmt.Sprintf("%s%d", filepath.Join(h.lab.Dir, "drives", h.Name), len(h.drives)), mountPoint, config)
	if err != nil {
		return nil, fmt.Errorf("give host %s a drive: %w", h.Name, err)
	}
	h.drives = append(h.drives, d)
	return d, nil
}

func (h *Host) eachDrive(act func(*drive.Drive) error) (err error) {
	for _, d := range h.drives {
		err = errors.Join(err, act(d))
	}
	return err
}

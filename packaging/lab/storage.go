package lab

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"vmctl/packaging/lab/drive"
)

// MountStateTmpfs mounts a tmpfs of size bytes on the host's state directory. It must be called
// before the host first starts. The tmpfs survives a power cut.
func (h *Host) MountStateTmpfs(size int64) error { return h.mountSmall(h.StateDir(), size) }

// MountGuestRAMTmpfs mounts a tmpfs of size bytes on the host's RAM directory. It must be called
// before the host first starts. A power cut empties the tmpfs.
func (h *Host) MountGuestRAMTmpfs(size int64) error {
	h.ramSize = size
	return h.mountSmall(h.ram, size)
}

// MountHugePageTmpfs is MountGuestRAMTmpfs with transparent huge pages, like the tmpfs that an agent
// mounts for itself.
func (h *Host) MountHugePageTmpfs(size int64) error {
	h.hugeRAM = true
	return h.MountGuestRAMTmpfs(size)
}

// MountHugePageTmpfsOnNodes gives both hosts a tmpfs with huge pages, sized for guests with
// guestRAM bytes of RAM in total.
func (l *Lab) MountHugePageTmpfsOnNodes(guestRAM int64) error {
	return errors.Join(l.A.MountHugePageTmpfs(2*guestRAM+1<<30), l.B.MountHugePageTmpfs(2*guestRAM+1<<30))
}

// MountScratchTmpfs mounts a tmpfs of size bytes on the host's subdirectory "small". Tests use it,
// for example, as the destination of `vmctl vm disk move`. It must be called before the host first
// starts.
func MountScratchTmpfs(h *Host, size int64) error {
	return h.mountSmall(filepath.Join(h.dir, "small"), size)
}

func (h *Host) mountSmall(dir string, size int64) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	options := fmt.Sprintf("size=%d", size)
	if dir == h.ram && h.hugeRAM {
		options += ",huge=within_size"
	}
	if err := unix.Mount("small"+h.Name, dir, "tmpfs", 0, options); err != nil {
		return fmt.Errorf("give host %s a file system of its own: %w", h.Name, err)
	}
	return nil
}

// clearRAM empties the RAM directory, as a power cut does.
func (h *Host) clearRAM() error {
	if h.ramSize == 0 {
		return os.RemoveAll(h.ram)
	}
	if err := unix.Unmount(h.ram, unix.MNT_DETACH); err != nil {
		return fmt.Errorf("empty the memory of host %s: %w", h.Name, err)
	}
	// A container's copy of the mount would keep the memory. Removing the mount point detaches all copies.
	if err := os.RemoveAll(h.ram); err != nil {
		return fmt.Errorf("empty the memory of host %s: %w", h.Name, err)
	}
	return h.mountSmall(h.ram, h.ramSize)
}

// FillStateDir uses up all free space in the tmpfs that MountStateTmpfs mounted, until
// RemoveFillerFiles is called.
func (h *Host) FillStateDir() error { return h.fillExcept(h.StateDir(), 0) }

// FillGuestRAMDir uses up all free space in the host's RAM directory until RemoveFillerFiles is
// called.
func (h *Host) FillGuestRAMDir() error { return h.fillExcept(h.ram, 0) }

// FillGuestRAMDirExcept is like FillGuestRAMDir but leaves the given number of bytes free.
func (h *Host) FillGuestRAMDirExcept(freeBytes int64) error { return h.fillExcept(h.ram, freeBytes) }

// FillStateDirExcept is like FillStateDir but leaves the given number of bytes free.
func (h *Host) FillStateDirExcept(freeBytes int64) error {
	return h.fillExcept(h.StateDir(), freeBytes)
}

// fillExcept never takes more than it keeps, because a write that fails meanwhile would be another fault.
func (h *Host) fillExcept(dir string, freeBytes int64) error {
	file, err := os.OpenFile(ballastPath(dir), os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer file.Close()
	var fs unix.Statfs_t
	if err := unix.Fstatfs(int(file.Fd()), &fs); err != nil {
		return err
	}
	if dir == h.ram && h.ramSize == 0 || fs.Type != unix.TMPFS_MAGIC {
		return fmt.Errorf("host %s has no file system of its own to fill at %s", h.Name, dir)
	}
	// The free space changes as the guest writes, so retry on ENOSPC.
	for int64(fs.Bavail)*fs.Bsize > freeBytes {
		err := unix.Fallocate(int(file.Fd()), 0, 0, int64(fs.Bavail)*fs.Bsize-freeBytes)
		if err == nil {
			break
		}
		if !errors.Is(err, unix.ENOSPC) {
			return fmt.Errorf("fill %s of host %s: %w", dir, h.Name, err)
		}
		if err := unix.Fstatfs(int(file.Fd()), &fs); err != nil {
			return err
		}
	}
	return nil
}

// RemoveFillerFiles frees the space taken by FillStateDir and FillGuestRAMDir.
func (h *Host) RemoveFillerFiles() error {
	var failed error
	for _, dir := range []string{h.StateDir(), h.ram} {
		if err := os.Remove(ballastPath(dir)); err != nil && !errors.Is(err, os.ErrNotExist) {
			failed = errors.Join(failed, err)
		}
	}
	return failed
}

func ballastPath(dir string) string { return filepath.Join(dir, "ballast") }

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

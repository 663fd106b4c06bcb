package disk

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// IsHostDevice reports whether path names a block device that the user supplied. It decides by the name
// alone, so that a missing device is never created as a file.
func IsHostDevice(path string) bool {
	return strings.HasPrefix(path, "/dev/") && !strings.HasPrefix(path, "/dev/shm/")
}

// IsDevice reports whether path names a block device: the user's, or a thin volume.
func IsDevice(path string) bool { return IsHostDevice(path) || IsThinVolume(path) }

// unstableDeviceName matches the names that the kernel hands out in the order in which it finds devices.
var unstableDeviceName = regexp.MustCompile(`^/dev/((sd|vd|xvd)[a-z]+\d*|(nvme|mmcblk|dm-|zd|rbd)\d\w*)$`)

// CheckDeviceName returns an error if path may name another device after a reboot.
func CheckDeviceName(path string) error {
	if unstableDeviceName.MatchString(path) {
		return fmt.Errorf("%s may be another device after a reboot; use its name in /dev/disk/by-id, /dev/disk/by-path, /dev/mapper or /dev/zvol", path)
	}
	return nil
}

// CheckDeviceUnused returns an error unless path is a block device that the host does not use itself.
func CheckDeviceUnused(path string) error {
	sysfsDir, err := sysfsDirOf(path)
	if err != nil {
		return err
	}
	file, err := openExclusive(path, os.O_RDONLY)
	if errors.Is(err, unix.EBUSY) {
		return fmt.Errorf("the host uses %s", strings.Join(append([]string{path}, deviceUsers(sysfsDir)...), ": "))
	}
	if err != nil {
		return err
	}
	return file.Close()
}

// openExclusive claims a device, as a mount does. It retries briefly, because a concurrent
// CheckDeviceUnused holds such a claim for a moment.
func openExclusive(path string, mode int) (*os.File, error) {
	for attempt := 1; ; attempt++ {
		file, err := os.OpenFile(path, mode|unix.O_EXCL, 0)
		if !errors.Is(err, unix.EBUSY) || attempt == 10 {
			return file, err
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func sysfsDirOf(path string) (string, error) {
	var stat unix.Stat_t
	if err := unix.Stat(path, &stat); err != nil {
		return "", &os.PathError{Op: "stat", Path: path, Err: err}
	}
	if stat.Mode&unix.S_IFMT != unix.S_IFBLK {
		return "", fmt.Errorf("%s is not a block device", path)
	}
	return filepath.EvalSymlinks(fmt.Sprintf("/sys/dev/block/%d:%d", unix.Major(stat.Rdev), unix.Minor(stat.Rdev)))
}

// devicesOverlap reports whether two paths are the same device, or a disk and one of its partitions.
func devicesOverlap(a, b string) bool {
	if !IsDevice(a) || !IsDevice(b) {
		return false
	}
	one, err := sysfsDirOf(a)
	other, otherErr := sysfsDirOf(b)
	return err == nil && otherErr == nil && (one == other || filepath.Dir(one) == other || one == filepath.Dir(other))
}

// DeviceID identifies a device across reboots. It returns "" if the device is missing.
func DeviceID(path string) string {
	sysfsDir, err := sysfsDirOf(path)
	if err != nil {
		return ""
	}
	id := "device"
	for _, name := range []string{"dm/uuid", "wwid", "device/wwid", "serial", "loop/backing_file", "start", "../wwid", "../device/wwid"} {
		if text, _ := os.ReadFile(filepath.Join(sysfsDir, name)); len(text) > 0 {
			id += " " + strings.TrimSpace(string(text))
		}
	}
	return id
}

// SectorsChanged returns how many sectors were written or discarded since the device appeared. A device
// has no change time, so only this count reveals that something has modified it.
func SectorsChanged(path string) (sectors int64) {
	const written, discarded = 6, 13 // fields of the kernel's block statistics
	sysfsDir, err := sysfsDirOf(path)
	if err != nil {
		return 0
	}
	text, _ := os.ReadFile(filepath.Join(sysfsDir, "stat"))
	for i, field := range strings.Fields(string(text)) {
		if n, _ := strconv.ParseInt(field, 10, 64); i == written || i == discarded {
			sectors += n
		}
	}
	return sectors
}

// RawSize returns the size of a regular file or a block device.
func RawSize(path string) (int64, error) {
	if !IsDevice(path) {
		info, err := os.Stat(path)
		if err != nil {
			return 0, err
		}
		return info.Size(), nil
	}
	file, err := os.Open(path)
	if err != nil {
		return 0, err
	}
	defer file.Close()
	return file.Seek(0, io.SeekEnd)
}

// copyChunk is the unit in which copyDifferences compares. It is LVM's smallest thin chunk.
const copyChunk = 64 << 10

// copyDifferences makes the first size bytes of target equal those of source. It writes only the chunks that
// differ, so a thin target stays thin.
func copyDifferences(ctx context.Context, source io.ReaderAt, target *os.File, size int64, progress func(done, total int64)) error {
	want, have := make([]byte, copyChunk), make([]byte, copyChunk)
	for at := int64(0); at < size; at += copyChunk {
		n, err := source.ReadAt(want[:min(copyChunk, size-at)], at)
		clear(have) // a new file ends before size
		if _, targetErr := target.ReadAt(have[:n], at); err == nil && targetErr != io.EOF {
			err = targetErr
		}
		if err == nil && !bytes.Equal(want[:n], have[:n]) {
			_, err = target.WriteAt(want[:n], at)
		}
		if err = errors.Join(err, context.Cause(ctx)); err != nil {
			return err
		}
		progress(at+int64(n), size)
	}
	return nil
}

// moveOntoDevice copies a raw image to a device and then deletes the image. It can be repeated after a crash.
func moveOntoDevice(staged, path string) error {
	source, err := os.Open(staged)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	defer source.Close()
	size, err := RawSize(staged)
	if err != nil {
		return err
	}
	device, err := openExclusive(path, os.O_RDWR)
	if err != nil {
		return err
	}
	if err := errors.Join(copyDifferences(context.Background(), source, device, size, func(int64, int64) {}), device.Sync(), device.Close()); err != nil {
		return err
	}
	return errors.Join(os.Remove(staged), SyncDirectory(filepath.Dir(staged)))
}

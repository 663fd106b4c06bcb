package disk

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"

	"vmctl/store/mounts"
	"vmctl/vm/sandbox"
)

var (
	errNotWritableDisk = errors.New("not a disk that can be written to")
	errDeviceInUse     = errors.New("it is in use")
)

// HostBlockDevice is a block device of this host, opened exclusively for writing.
type HostBlockDevice struct {
	Path     string // path under /dev, with symlinks resolved
	Name     string // vendor and model, for display
	Serial   string
	Size     int64
	Contents []string // partition table and file systems, one line each
	file     *os.File
}

// OpenHostBlockDevice opens an unused whole disk exclusively. Until Close, the kernel lets nobody
// else mount it, swap to it or stack another device on it.
func OpenHostBlockDevice(ctx context.Context, path string) (d *HostBlockDevice, err error) {
	real, err := filepath.EvalSymlinks(path)
	if err != nil {
		return nil, err
	}
	var stat unix.Stat_t
	if err := unix.Stat(real, &stat); err != nil {
		return nil, fmt.Errorf("stat %s: %w", real, err)
	}
	if stat.Mode&unix.S_IFMT != unix.S_IFBLK {
		return nil, fmt.Errorf("%w: %s is not a block device", errNotWritableDisk, path)
	}
	number := fmt.Sprintf("%d:%d", unix.Major(stat.Rdev), unix.Minor(stat.Rdev))
	sysfsDir, err := filepath.EvalSymlinks("/sys/dev/block/" + number)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errNotWritableDisk, err)
	}
	attribute := func(name string) string {
		text, _ := os.ReadFile(filepath.Join(sysfsDir, name))
		return strings.TrimSpace(string(text))
	}
	if attribute("partition") != "" {
		return nil, fmt.Errorf("%w: %s is a partition: name its disk, such as /dev/%s", errNotWritableDisk, path, filepath.Base(filepath.Dir(sysfsDir)))
	}
	if attribute("ro") == "1" {
		return nil, fmt.Errorf("%w: %s is read-only", errNotWritableDisk, path)
	}
	if sector := attribute("queue/logical_block_size"); sector != "" && sector != "512" {
		return nil, fmt.Errorf("%w: %s has %s-byte sectors, but a guest's partition table needs 512-byte sectors", errNotWritableDisk, path, sector)
	}
	if users := deviceUsers(sysfsDir); len(users) > 0 {
		return nil, fmt.Errorf("%w: %s", errDeviceInUse, strings.Join(users, ", "))
	}
	file, err := os.OpenFile(real, os.O_RDWR|unix.O_EXCL, 0)
	if errors.Is(err, unix.EBUSY) {
		return nil, fmt.Errorf("%w, according to the kernel", errDeviceInUse)
	}
	if err != nil {
		return nil, err
	}
	d = &HostBlockDevice{
		Path:   real,
		Name:   strings.TrimSpace(attribute("device/vendor") + " " + attribute("device/model")),
		Serial: attribute("device/serial"),
		file:   file,
	}
	if backing := attribute("loop/backing_file"); backing != "" {
		d.Name = "loop device of " + backing
	}
	if d.Size, err = file.Seek(0, io.SeekEnd); err != nil || d.Size == 0 {
		return nil, errors.Join(fmt.Errorf("%w: %s has no size: is a medium in it?", errNotWritableDisk, path), err, file.Close())
	}
	d.Contents = describeContents(ctx, real, sysfsDir)
	return d, nil
}

// partitionNames returns the names of a disk's partitions, given its sysfs directory.
func partitionNames(sysfsDir string) (names []string) {
	found, _ := filepath.Glob(filepath.Join(sysfsDir, "*", "partition"))
	for _, path := range found {
		names = append(names, filepath.Base(filepath.Dir(path)))
	}
	slices.Sort(names)
	return names
}

// deviceUsers describes what is using a disk or its partitions: mounts, swap, and holders such as
// md, LVM and device-mapper.
func deviceUsers(sysfsDir string) (users []string) {
	numbers := map[string]string{}
	for _, dir := range append([]string{"."}, partitionNames(sysfsDir)...) {
		name := filepath.Base(filepath.Join(sysfsDir, dir))
		if text, err := os.ReadFile(filepath.Join(sysfsDir, dir, "dev")); err == nil {
			numbers[strings.TrimSpace(string(text))] = name
		}
		holders, _ := os.ReadDir(filepath.Join(sysfsDir, dir, "holders"))
		for _, holder := range holders {
			what, _ := os.ReadFile(filepath.Join(sysfsDir, dir, "holders", holder.Name(), "dm", "name"))
			users = append(users, strings.TrimSpace(fmt.Sprintf("%s belongs to %s %s", name, holder.Name(), strings.TrimSpace(string(what)))))
		}
	}
	mounted, _ := mounts.Read()
	for _, m := range mounted {
		if name := numbers[fmt.Sprintf("%d:%d", m.Major, m.Minor)]; name != "" {
			users = append(users, fmt.Sprintf("%s is mounted on %s", name, m.Mountpoint))
		}
	}
	swaps, _ := os.ReadFile("/proc/swaps")
	for line := range strings.Lines(string(swaps)) {
		path, _, _ := strings.Cut(line, " ")
		var stat unix.Stat_t
		if !strings.HasPrefix(path, "/") || unix.Stat(path, &stat) != nil || stat.Mode&unix.S_IFMT != unix.S_IFBLK {
			continue
		}
		if name := numbers[fmt.Sprintf("%d:%d", unix.Major(stat.Rdev), unix.Minor(stat.Rdev))]; name != "" {
			users = append(users, name+" is swap space")
		}
	}
	return users
}

// describeContents returns a human-readable summary of what is on a disk.
func describeContents(ctx context.Context, path, sysfsDir string) (lines []string) {
	probe := func(path string) string {
		var out sandbox.Output
		access := sandbox.Access{Read: []string{path}, Generated: map[string][]byte{path: nil}} // blkid opens only what it can stat
		blkid := sandbox.Tool{Program: "blkid", Args: []string{"-p", "-o", "export", path}, Access: access, Stdout: &out}
		_ = blkid.Run(ctx) // exits with 2 if nothing is recognized
		values := map[string]string{}
		for line := range strings.Lines(out.String()) {
			key, value, _ := strings.Cut(strings.TrimSpace(line), "=")
			values[key] = value
		}
		text := strings.TrimSpace(values["TYPE"] + " " + values["PTTYPE"])
		if label := values["LABEL"]; label != "" {
			text += fmt.Sprintf(" %q", label)
		}
		return text
	}
	if all := probe(path); all != "" {
		lines = append(lines, all)
	}
	for _, name := range partitionNames(sysfsDir) {
		text, _ := os.ReadFile(filepath.Join(sysfsDir, name, "size"))
		sectors, _ := strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64)
		lines = append(lines, strings.TrimSpace(fmt.Sprintf("%s: %d MiB %s", name, sectors>>11, probe(filepath.Join(filepath.Dir(path), name)))))
	}
	return lines
}

// Close asks the kernel to reread the partition table and releases the device.
func (d *HostBlockDevice) Close() error {
	_ = unix.IoctlSetInt(int(d.file.Fd()), unix.BLKRRPART, 0) // not every device supports partitions
	return d.file.Close()
}

// WriteAt implements io.WriterAt.
func (d *HostBlockDevice) WriteAt(p []byte, off int64) (int, error) { return d.file.WriteAt(p, off) }

// Sync flushes the written data to stable storage.
func (d *HostBlockDevice) Sync() error { return d.file.Sync() }

// Zero zeroes the bytes in [from, end).
func (d *HostBlockDevice) Zero(from, end int64) error {
	const step = 1 << 30
	zeroes := []byte(nil)
	for from < end {
		length := min(step-from%step, end-from)
		if zeroes == nil && blockZero(d.file, from, length) == nil {
			from += length
			continue
		}
		if zeroes == nil {
			zeroes = make([]byte, 1<<20)
		}
		n, err := d.file.WriteAt(zeroes[:min(int64(len(zeroes)), end-from)], from)
		if err != nil {
			return err
		}
		from += int64(n)
	}
	return nil
}

// blockZero zeroes a range with BLKZEROOUT, which transfers no data if the device can zero blocks
// itself.
func blockZero(file *os.File, from, length int64) error {
	part := [2]uint64{uint64(from), uint64(length)}
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, file.Fd(), unix.BLKZEROOUT, uintptr(unsafe.Pointer(&part)))
	if errno != 0 {
		return errno
	}
	return nil
}

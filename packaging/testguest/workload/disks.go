package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"

	"vmctl/packaging/testguest/work"
)

// disks holds the logs on the guest's disks and their underlying files.
type disks struct {
	logs  []*work.SelfCheckingDiskLog
	files []*os.File
}

// open opens the logs on the disks that exist: a file on the first disk, and the raw second disk.
func (d *disks) open() error {
	if exists("/data/lost+found") {
		if err := d.add("vda", "/data/log", true); err != nil {
			return err
		}
	}
	if exists("/dev/vdb") {
		return d.add("vdb", "/dev/vdb", false)
	}
	return nil
}

// add opens a log with O_DIRECT and O_DSYNC, so that a record is durable when its write returns and
// reads bypass the page cache.
func (d *disks) add(name, path string, create bool) error {
	if create && !exists(path) {
		if err := createZeroedLog(path); err != nil {
			return fmt.Errorf("%s: make the log: %w", name, err)
		}
	}
	file, err := os.OpenFile(path, os.O_RDWR|unix.O_DIRECT|unix.O_DSYNC, 0)
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	d.files = append(d.files, file)
	log, history, err := work.OpenSelfCheckingDiskLog(name, file, work.DiskLogMaxRecords, work.PageAlignedBuffer(work.PageSize))
	if err != nil {
		return err
	}
	fmt.Printf("workload: %s holds %d records\n", name, history.Records)
	d.logs = append(d.logs, log)
	return nil
}

// close closes the logs and unmounts the file system, leaving it clean.
func (d *disks) close() {
	for _, file := range d.files {
		if err := file.Close(); err != nil {
			fmt.Println("workload:", err)
		}
	}
	if !exists("/data/lost+found") {
		return
	}
	if err := unix.Unmount("/data", 0); err != nil {
		fmt.Println("workload: the disk stays mounted:", err)
	}
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// createZeroedLog writes a zeroed log file under a temporary name and renames it, so that a crash
// cannot leave a partial file.
func createZeroedLog(path string) error {
	if err := os.WriteFile(path+".new", make([]byte, work.DiskLogBytes), 0o644); err != nil {
		return err
	}
	file, err := os.Open(path + ".new")
	if err != nil {
		return err
	}
	if err := errors.Join(file.Sync(), file.Close(), os.Rename(path+".new", path)); err != nil {
		return err
	}
	dir, err := os.Open("/data")
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// diskSizes returns the size in bytes of each virtio disk, as the kernel sees it.
func diskSizes() map[string]int64 {
	sizes := map[string]int64{}
	files, err := filepath.Glob("/sys/block/vd*/size")
	if err != nil {
		return nil
	}
	for _, path := range files {
		raw, err := os.ReadFile(path)
		if err != nil {
			continue
		}
		if sectors, err := strconv.ParseInt(strings.TrimSpace(string(raw)), 10, 64); err == nil {
			sizes[filepath.Base(filepath.Dir(path))] = sectors * 512
		}
	}
	return sizes
}

// resizeExt4 is EXT4_IOC_RESIZE_FS.
const resizeExt4 = 0x40086610

// growFileSystem resizes the mounted file system to fill the first disk, and returns its new size
// in bytes.
func growFileSystem() (int64, error) {
	var stat unix.Statfs_t
	if err := unix.Statfs("/data", &stat); err != nil {
		return 0, err
	}
	dir, err := os.Open("/data")
	if err != nil {
		return 0, err
	}
	defer dir.Close()
	blocks := uint64(diskSizes()["vda"] / stat.Bsize)
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, dir.Fd(), resizeExt4, uintptr(unsafe.Pointer(&blocks))); errno != 0 {
		return 0, fmt.Errorf("make the file system %d blocks: %w", blocks, errno)
	}
	if err := unix.Statfs("/data", &stat); err != nil {
		return 0, err
	}
	return int64(stat.Blocks) * stat.Bsize, nil
}

package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"
)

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

package mounts

import (
	"fmt"

	"golang.org/x/sys/unix"
)

// getGeneration is FS_IOC_GETVERSION.
const getGeneration = unix.FS_IOC_GETFLAGS + ('v'-'f')<<8

// InodeOf returns a file's inode number and generation, or "" unless the file system tells a file from a later one with the same inode number.
func InodeOf(path string) string {
	fd, err := unix.Open(path, unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return ""
	}
	defer unix.Close(fd)
	var stat unix.Stat_t
	generation, err := unix.IoctlGetInt(fd, getGeneration)
	if err != nil || generation == 0 || unix.Fstat(fd, &stat) != nil {
		return ""
	}
	return fmt.Sprint(stat.Ino, ".", generation)
}

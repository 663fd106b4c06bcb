package mounts

import (
	"os"

	"golang.org/x/sys/unix"
)

// FileSystem describes a mounted file system.
type FileSystem struct {
	Type     int64 // a magic number, such as unix.XFS_SUPER_MAGIC
	Free     int64 // in bytes, without the blocks that are reserved for root
	Total    int64 // in bytes; 0 for a tmpfs without a limit
	ReadOnly bool
}

// IsTmpfs reports whether the file system is a tmpfs.
func (f FileSystem) IsTmpfs() bool { return f.Type == unix.TMPFS_MAGIC }

// IsInMemory reports whether the file system's content ends with the kernel.
func (f FileSystem) IsInMemory() bool { return f.IsTmpfs() || uint32(f.Type) == unix.RAMFS_MAGIC }

// IsNFS reports whether the file system is an NFS mount.
func (f FileSystem) IsNFS() bool { return f.Type == unix.NFS_SUPER_MAGIC }

// Magic numbers that package unix lacks.
const zfsMagic, bcachefsMagic = 0x2fc12fc1, 0xca451a4e

// IsLocal reports whether the file system is known to be this kernel's alone, so that a file's times change with each write,
// and not when a server gets it.
func (f FileSystem) IsLocal() bool {
	switch uint32(f.Type) {
	case unix.EXT4_SUPER_MAGIC, unix.XFS_SUPER_MAGIC, unix.BTRFS_SUPER_MAGIC, unix.F2FS_SUPER_MAGIC, unix.TMPFS_MAGIC, unix.OVERLAYFS_SUPER_MAGIC,
		zfsMagic, bcachefsMagic:
		return true
	}
	return false
}

// ReportsSharedBlocks reports whether files can share blocks, and FIEMAP tells which. ZFS and NFS may share them without telling.
func (f FileSystem) ReportsSharedBlocks() bool {
	return uint32(f.Type) == unix.XFS_SUPER_MAGIC || uint32(f.Type) == unix.BTRFS_SUPER_MAGIC
}

// Statfs describes the file system that holds path. An error is the bare errno, without the path.
func Statfs(path string) (FileSystem, error) {
	var stat unix.Statfs_t
	err := unix.Statfs(path, &stat)
	return describe(stat), err
}

// Fstatfs is like Statfs for an open file.
func Fstatfs(file *os.File) (FileSystem, error) {
	var stat unix.Statfs_t
	err := unix.Fstatfs(int(file.Fd()), &stat)
	return describe(stat), err
}

// describe converts every field, because their types differ on 32-bit ARM.
func describe(stat unix.Statfs_t) FileSystem {
	return FileSystem{
		Type:     int64(stat.Type),
		Free:     int64(stat.Bavail) * int64(stat.Bsize),
		Total:    int64(stat.Blocks) * int64(stat.Bsize),
		ReadOnly: stat.Flags&unix.ST_RDONLY != 0,
	}
}

package sparse

import (
	"math"
	"unsafe"

	"golang.org/x/sys/unix"
)

// From linux/fiemap.h, which package unix lacks.
const (
	ioctlFiemap  = 0xc020660b
	extentLast   = 0x1
	extentShared = 0x2000
)

type fiemap struct {
	start, length           uint64
	flags, mapped, count, _ uint32
	extents                 [512]fiemapExtent
}

type fiemapExtent struct {
	logical, physical, length uint64
	_                         [2]uint64
	flags                     uint32
	_                         [3]uint32
}

// SharedExtents returns where the blocks that a file shares by reflinks lie in its file system, in the order of the file. Its cost
// grows with the number of all the file's extents.
func SharedExtents(fd int) (shared []Range, _ error) {
	query := new(fiemap)
	for at := uint64(0); ; {
		query.start, query.length, query.count = at, math.MaxUint64-at, uint32(len(query.extents))
		_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), ioctlFiemap, uintptr(unsafe.Pointer(query)))
		if errno == unix.EINTR {
			continue
		}
		if errno != 0 {
			return nil, errno
		}
		if query.mapped == 0 {
			return shared, nil
		}

		for _, extent := range query.extents[:query.mapped] {
			if extent.flags&extentShared != 0 {
				shared = append(shared, Between(int64(extent.physical), int64(extent.physical+extent.length)))
			}
			if extent.flags&extentLast != 0 {
				return shared, nil
			}
			at = extent.logical + extent.length
		}
	}
}

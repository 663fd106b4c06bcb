package sparse

import (
	"io"

	"golang.org/x/sys/unix"
)

// NextData returns the offset of the first data at or after from, or io.EOF if there is none. That
// includes a file that ends before from. It moves the file's offset.
func NextData(fd int, from int64) (int64, error) {
	start, err := seek(fd, from, unix.SEEK_DATA)
	if err == unix.ENXIO {
		return 0, io.EOF
	}
	return start, err
}

// NextHole returns the offset of the first hole at or after from. The end of the file counts as a
// hole, and an offset from there on fails with ENXIO. It moves the file's offset. Its cost can grow
// with the length of the data that it passes.
func NextHole(fd int, from int64) (int64, error) { return seek(fd, from, unix.SEEK_HOLE) }

// NextDataRange returns the first run of data at or after from, or io.EOF if there is none. The run is
// empty if its start has just been discarded.
func NextDataRange(fd int, from int64) (run Range, err error) {
	if run.Start, err = NextData(fd, from); err == nil {
		run.End, err = NextHole(fd, run.Start)
	}
	return run, err
}

func seek(fd int, from int64, whence int) (int64, error) {
	for {
		if at, err := unix.Seek(fd, from, whence); err != unix.EINTR {
			return at, err
		}
	}
}

// PunchHole frees a range of a file without changing the file's size. It returns EOPNOTSUPP if the
// file system does not support holes.
func PunchHole(fd int, off, length int64) error {
	return unix.Fallocate(fd, unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, off, length)
}

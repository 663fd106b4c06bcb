package repository

import (
	"bytes"
	"cmp"
	"errors"
	"io"
	"os"
	"slices"
	"sort"

	"golang.org/x/sys/unix"
)

// Extent is the byte range [Start, End).
type Extent struct{ Start, End int64 }

// Extents is a sorted list of non-overlapping extents.
type Extents []Extent

// overlaps reports whether any byte of [start, end) is in e.
func (e Extents) overlaps(start, end int64) bool {
	i := sort.Search(len(e), func(i int) bool { return e[i].End > start })
	return i < len(e) && e[i].Start < end
}

// covers reports whether a single extent of e contains all of [start, end).
func (e Extents) covers(start, end int64) bool {
	i := sort.Search(len(e), func(i int) bool { return e[i].End > start })
	return i < len(e) && e[i].Start <= start && e[i].End >= end
}

// add appends an extent that starts at or after the end of the last extent.
func (e Extents) add(start, end int64) Extents {
	if last := len(e) - 1; last >= 0 && e[last].End == start {
		e[last].End = end
		return e
	}
	return append(e, Extent{start, end})
}

// Union returns the byte ranges that are in either list.
func (e Extents) Union(other Extents) Extents {
	all := slices.Concat(e, other)
	slices.SortFunc(all, func(a, b Extent) int { return cmp.Compare(a.Start, b.Start) })
	joined := Extents{}
	for _, next := range all {
		if last := len(joined) - 1; last >= 0 && next.Start <= joined[last].End {
			joined[last].End = max(joined[last].End, next.End)
			continue
		}
		joined = append(joined, next)
	}
	return joined
}

// SparseSource supplies content that may have holes, such as a disk, to a SnapshotWriter. ReadAt is
// called concurrently.
type SparseSource interface {
	io.ReaderAt
	// NextDataRange returns the first run of bytes at or after from that may be non-zero, or io.EOF
	// if there is none.
	NextDataRange(from int64) (Extent, error)
}

// FileSource returns a SparseSource that reads file and skips its holes.
func FileSource(file *os.File) SparseSource { return fileSource{file} }

type fileSource struct{ *os.File }

func (f fileSource) NextDataRange(from int64) (run Extent, err error) {
	raw, err := f.SyscallConn()
	if err != nil {
		return run, err
	}
	seek := func(fd uintptr, at int64, whence int) (next int64, err error) {
		for err = unix.EINTR; errors.Is(err, unix.EINTR); {
			next, err = unix.Seek(int(fd), at, whence)
		}
		return next, err
	}
	outer := raw.Control(func(fd uintptr) {
		if run.Start, err = seek(fd, from, unix.SEEK_DATA); err == nil {
			run.End, err = seek(fd, run.Start, unix.SEEK_HOLE)
		}
	})
	if errors.Is(err, unix.ENXIO) {
		return Extent{}, io.EOF
	}
	return run, errors.Join(outer, err)
}

// BytesSource returns a SparseSource that reads data.
func BytesSource(data []byte) SparseSource {
	return denseSource{bytes.NewReader(data), int64(len(data))}
}

// ReaderSource returns a SparseSource of size bytes that reads r and reports no holes.
func ReaderSource(r io.ReaderAt, size int64) SparseSource { return denseSource{r, size} }

type denseSource struct {
	io.ReaderAt
	size int64
}

func (w denseSource) NextDataRange(from int64) (Extent, error) {
	if from >= w.size {
		return Extent{}, io.EOF
	}
	return Extent{from, w.size}, nil
}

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

// Extent is the bytes from Start to before End.
type Extent struct{ Start, End int64 }

// Extents are in order and do not overlap.
type Extents []Extent

// touch says whether any of the bytes from start to before end is in e.
func (e Extents) touch(start, end int64) bool {
	i := sort.Search(len(e), func(i int) bool { return e[i].End > start })
	return i < len(e) && e[i].Start < end
}

// cover reports whether one extent of e contains all bytes from start to before end.
func (e Extents) cover(start, end int64) bool {
	i := sort.Search(len(e), func(i int) bool { return e[i].End > start })
	return i < len(e) && e[i].Start <= start && e[i].End >= end
}

// add appends an extent that begins at the last one's end or later.
func (e Extents) add(start, end int64) Extents {
	if last := len(e) - 1; last >= 0 && e[last].End == start {
		e[last].End = end
		return e
	}
	return append(e, Extent{start, end})
}

// Join has what is in either.
func (e Extents) Join(o Extents) Extents {
	all := slices.Concat(e, o)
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

// Source is content to keep. It is read at several places at once.
type Source interface {
	io.ReaderAt
	// Data returns the first run of bytes at or after from that may be other than
	// zero; io.EOF if there is none.
	Data(from int64) (Extent, error)
}

// FileSource is a file whose holes are not read.
func FileSource(file *os.File) Source { return fileSource{file} }

type fileSource struct{ *os.File }

func (f fileSource) Data(from int64) (run Extent, err error) {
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

// BytesSource is content in memory.
func BytesSource(data []byte) Source {
	return wholeSource{bytes.NewReader(data), int64(len(data))}
}

// ReaderSource is content of which nothing is known but its size.
func ReaderSource(r io.ReaderAt, size int64) Source { return wholeSource{r, size} }

type wholeSource struct {
	io.ReaderAt
	size int64
}

func (w wholeSource) Data(from int64) (Extent, error) {
	if from >= w.size {
		return Extent{}, io.EOF
	}
	return Extent{from, w.size}, nil
}

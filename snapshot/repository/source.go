package repository

import (
	"bytes"
	"errors"
	"io"
	"os"

	"golang.org/x/sys/unix"

	"vmctl/store/sparse"
)

// SparseSource supplies content that may have holes, such as a disk, to a SnapshotWriter. ReadAt is
// called concurrently.
type SparseSource interface {
	io.ReaderAt
	// NextDataRange returns the first run of bytes at or after from that may be non-zero, or io.EOF
	// if there is none.
	NextDataRange(from int64) (sparse.Range, error)
}

// FileSource returns a SparseSource that reads file and skips its holes.
func FileSource(file *os.File) SparseSource { return fileSource{file} }

type fileSource struct{ *os.File }

func (f fileSource) NextDataRange(from int64) (run sparse.Range, err error) {
	raw, err := f.SyscallConn()
	if err != nil {
		return run, err
	}
	outer := raw.Control(func(fd uintptr) { run, err = sparse.NextDataRange(int(fd), from) })
	if err == io.EOF || errors.Is(err, unix.ENXIO) { // ENXIO: the file has just been truncated
		return sparse.Range{}, io.EOF
	}
	return run, errors.Join(outer, err)
}

// BytesSource returns a SparseSource that reads data.
func BytesSource(data []byte) SparseSource {
	return denseSource{bytes.NewReader(data), int64(len(data))}
}

type denseSource struct {
	io.ReaderAt
	size int64
}

func (w denseSource) NextDataRange(from int64) (sparse.Range, error) {
	if from >= w.size {
		return sparse.Range{}, io.EOF
	}
	return sparse.Between(from, w.size), nil
}

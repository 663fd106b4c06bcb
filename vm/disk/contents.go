package disk

import (
	"bytes"
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"sync"

	"golang.org/x/sync/errgroup"

	"vmctl/store/mounts"
	"vmctl/store/sparse"
)

// Contents is what a disk holds at one point in time. It is safe for concurrent use.
type Contents struct {
	reader io.ReaderAt
	size   int64
	data   sparse.Ranges

	// File, if not nil, is a raw image whose blocks a copy may share.
	File *os.File
	// Overwritten must be set if File is being written. It returns all ranges in which File has differed from the contents so far.
	Overwritten func() (sparse.Ranges, error)
}

// NewContents returns the contents that reader provides. They are zeroes outside data.
func NewContents(reader io.ReaderAt, size int64, data sparse.Ranges) *Contents {
	return &Contents{reader: reader, size: size, data: data}
}

// FileContents returns the contents of a raw image that nothing writes to, as a disk of size bytes.
func FileContents(file *os.File, size int64) (*Contents, error) {
	c := &Contents{reader: file, size: size, File: file}
	for at := int64(0); ; {
		run, err := sparse.NextDataRange(int(file.Fd()), at)
		if errors.Is(err, io.EOF) || (err == nil && run.Start >= size) {
			return c, nil
		}
		if err != nil {
			return nil, &fs.PathError{Op: "seek", Path: file.Name(), Err: err}
		}
		c.data = c.data.Append(run.Start, min(run.End, size))
		at = run.End
	}
}

// IsLocalFile reports whether path is a regular file on a local file system. Only a tool should read any other image,
// because it can be killed if a server stops answering.
func IsLocalFile(ctx context.Context, path string) bool {
	if IsVolume(path) {
		return false
	}

	isLocal, _ := WithinDeadline(ctx, "the file system of "+path, func() (bool, error) {
		info, err := os.Stat(path)
		if err != nil || !info.Mode().IsRegular() {
			return false, err
		}
		system, err := mounts.Statfs(path)
		return system.IsLocal(), err
	})
	return isLocal
}

// Size returns the size of the disk.
func (c *Contents) Size() int64 { return c.size }

// DataSize returns how many bytes are not known to be zeroes.
func (c *Contents) DataSize() int64 { return totalLength(c.data) }

// NextDataRange returns the first range at or after from that may be non-zero, or io.EOF.
func (c *Contents) NextDataRange(from int64) (start, end int64, _ error) {
	run, found := c.data.Next(from)
	if !found {
		return 0, 0, io.EOF
	}
	return max(from, run.Start), run.End, nil
}

// ReadAt implements io.ReaderAt.
func (c *Contents) ReadAt(p []byte, off int64) (int, error) {
	wanted := p[:min(int64(len(p)), max(0, c.size-off))]
	n, err := c.reader.ReadAt(wanted, off)
	if errors.Is(err, io.EOF) && c.data.Overlaps(off+int64(n), off+int64(len(wanted))) {
		return n, io.ErrUnexpectedEOF
	}
	if err != nil && !errors.Is(err, io.EOF) {
		return n, err
	}

	clear(wanted[n:]) // QEMU pads a file to whole sectors
	if len(wanted) < len(p) {
		return len(wanted), io.EOF
	}
	return len(p), nil
}

// CopyTo durably writes the contents to a blank raw disk that is large enough. It shares the blocks of File where it can, and stops
// before the storage is full. onCopied receives each increase of the progress, up to DataSize, from several goroutines.
func (c *Contents) CopyTo(ctx context.Context, path string, onCopied func(bytes int64)) error {
	return withFreeSpaceReserve(ctx, filepath.Dir(path), func(ctx context.Context) error {
		target, err := OpenWriter(ctx, path)
		if err != nil {
			return err
		}

		shared := int64(0)
		if file, isFile := target.(fileWriter); isFile && c.File != nil {
			shared, err = c.share(ctx, file.File)
		}
		if err == nil {
			rest := c.dataFrom(shared)
			onCopied(c.DataSize() - totalLength(rest))
			err = c.copyRanges(ctx, rest, target, func(sparse.Range) error { return nil }, onCopied)
		}
		return errors.Join(err, target.Close())
	})
}

// share gives target the contents up to the offset end, which is 0 if the file system cannot share their blocks. It leaves the
// rest blank.
func (c *Contents) share(ctx context.Context, target *os.File) (end int64, _ error) {
	system, err := mounts.Fstatfs(target)
	if err != nil || !system.ReportsSharedBlocks() { // SharedBlocks must be able to count them
		return 0, err
	}
	punch := func(r sparse.Range) error { return sparse.PunchHole(int(target.Fd()), r.Start, r.Len()) }

	end, err = Reflink(ctx, c.File, target, c.size, func(int64, int64) {})
	if err != nil { // the failed step may have been done in part
		err = punch(sparse.Between(end, c.size))
		if err != nil {
			return 0, err
		}
	}
	if end == 0 || c.Overwritten == nil {
		return end, context.Cause(ctx)
	}

	overwritten, err := c.Overwritten()
	if err != nil {
		return 0, err
	}
	return end, c.copyRanges(ctx, overwritten, target, punch, func(int64) {})
}

func (c *Contents) dataFrom(from int64) (rest sparse.Ranges) {
	for _, run := range c.data {
		if run.End > from {
			rest = append(rest, sparse.Between(max(from, run.Start), run.End))
		}
	}
	return rest
}

const (
	// copyWorkers pieces are under way at once, which hides the round trips of NBD and RBD.
	copyWorkers = 4
	// copyPiece fits into a processor's cache between its read and its write.
	copyPiece = 512 << 10
	// zeroBlock is the length of the shortest zeroes that become a hole.
	zeroBlock = 64 << 10
)

// copyRanges writes some ranges to target, apart from their zeroes, which it passes to onZeroes.
func (c *Contents) copyRanges(ctx context.Context, ranges sparse.Ranges, target io.WriterAt, onZeroes func(sparse.Range) error, onCopied func(int64)) error {
	var mu sync.Mutex
	var at int64
	nextPiece := func() (sparse.Range, bool) {
		mu.Lock()
		defer mu.Unlock()
		run, found := ranges.Next(at)
		if !found {
			return run, false
		}
		start := max(at, run.Start)
		at = min(start-start%copyPiece+copyPiece, run.End)
		return sparse.Between(start, at), true
	}

	workers, ctx := errgroup.WithContext(ctx)
	for range copyWorkers {
		workers.Go(func() error {
			buffer := make([]byte, copyPiece)
			for ctx.Err() == nil {
				piece, found := nextPiece()
				if !found {
					return nil
				}

				data := buffer[:piece.Len()]
				if _, err := c.ReadAt(data, piece.Start); err != nil {
					return err
				}
				if err := writeSparse(target, data, piece.Start, onZeroes); err != nil {
					return err
				}
				onCopied(piece.Len())
			}
			return context.Cause(ctx)
		})
	}
	return workers.Wait()
}

var zeroes [zeroBlock]byte

// writeSparse writes each run of blocks that are not zeroes with one call.
func writeSparse(target io.WriterAt, data []byte, off int64, onZeroes func(sparse.Range) error) (err error) {
	isZeroAt := func(at int) bool {
		block := data[at:min(at+zeroBlock, len(data))]
		return bytes.Equal(block, zeroes[:len(block)])
	}

	for start, end := 0, 0; start < len(data) && err == nil; start = end {
		isZero := isZeroAt(start)
		for end < len(data) && isZeroAt(end) == isZero {
			end = min(end+zeroBlock, len(data))
		}

		if isZero {
			err = onZeroes(sparse.Between(off+int64(start), off+int64(end)))
		} else {
			_, err = target.WriteAt(data[start:end], off+int64(start))
		}
	}
	return err
}

package snapshot

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"path/filepath"
	"syscall"
	"testing"

	"vmctl/store/sparse"
	"vmctl/vm/nbd"
)

// filled is an export of one repeated byte, of which the ranges that saved returns count as data.
type filled struct {
	nbd.Device
	with  byte
	saved func() (sparse.Ranges, error)
	read  chan struct{} // if not nil, closed at the first read
}

func (filled) Size() int64 { return 1 << 20 }

func (f filled) ReadAt(p []byte, _ int64) (int, error) {
	if f.read != nil {
		close(f.read)
	}
	return copy(p, bytes.Repeat([]byte{f.with}, len(p))), nil
}

func (f filled) NextDataRange(from int64) (start, end int64, err error) {
	runs, err := f.saved()
	if err != nil {
		return 0, 0, err
	}

	run, found := runs.Next(from)
	if !found {
		return 0, 0, io.EOF
	}
	return run.Start, run.End, nil
}

// TestReadSeesThroughConcurrentWrites lets the guest overwrite blocks just as the disk is read. The read must return
// their old content, or fail if that was lost.
func TestReadSeesThroughConcurrentWrites(t *testing.T) {
	for _, lost := range []error{nil, syscall.EIO} {
		disk := filled{with: 'n', read: make(chan struct{})}
		old := filled{with: 'o', saved: func() (sparse.Ranges, error) {
			select {
			case <-disk.read:
				return sparse.Ranges{{Start: 0, End: 12}, {Start: 14, End: 16}, {Start: 19, End: 512}}, lost
			default:
				return nil, nil
			}
		}}
		view := PointInTimeDiskReader{dialExport(t, nbd.Export{Device: disk}), dialExport(t, nbd.Export{Device: old})}

		got := make([]byte, 10)
		_, err := view.ReadAt(got, 10)
		if (err != nil) != (lost != nil) || (err == nil && string(got) != "oonnoonnno") {
			t.Errorf("with the loss %v, the read returns %q and %v", lost, got, err)
		}
	}
}

// TestLostConnectionIsNoEndOfTheDisk has a server that hangs up on every connection. A copy must not take the rest for a hole.
func TestLostConnectionIsNoEndOfTheDisk(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "s")
	listener, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			conn.Close()
		}
	}()

	view := NewDiskView(t.Context(), func(ctx context.Context) (reader PointInTimeDiskReader, err error) {
		reader.Disk, err = nbd.Dial(ctx, socket, "d")
		return reader, err
	})
	ranges, err := view.DataRanges()
	if err == nil {
		t.Errorf("the disk seems to have its data at %v", ranges)
	}
	_, err = view.ReadAt(make([]byte, 1), 0)
	if err == nil || errors.Is(err, io.EOF) {
		t.Errorf("a read returns %v", err)
	}
}

package snapshot

import (
	"bytes"
	"io"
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

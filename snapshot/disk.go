package snapshot

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"time"

	"vmctl/store/sparse"
	"vmctl/vm/nbd"
)

// PointInTimeDiskReader holds the NBD connections that read a guest's disk as it was when the
// snapshot was taken. Disk is the disk as it is now. OverwrittenBlocks has the old content of the blocks
// that the guest has overwritten since, and is nil if the guest is stopped.
type PointInTimeDiskReader struct{ Disk, OverwrittenBlocks *nbd.Client }

// ReadAt fills p with the disk's content at the time of the snapshot.
func (s PointInTimeDiskReader) ReadAt(p []byte, off int64) (int, error) {
	n, err := s.Disk.ReadAt(p, off)
	if err != nil || s.OverwrittenBlocks == nil {
		return n, err
	}

	// QEMU saves a block before the guest overwrites it, so whatever was new in that read is saved by now.
	for from, end := off, off+int64(n); from < end; {
		run, err := dataBefore(s.OverwrittenBlocks, from, end)
		if err != nil {
			return 0, err
		}
		if run.End == 0 {
			break
		}

		if _, err := s.OverwrittenBlocks.ReadAt(p[run.Start-off:run.End-off], run.Start); err != nil {
			return 0, err
		}
		from = run.End
	}
	return n, nil
}

// Close closes the connections.
func (s PointInTimeDiskReader) Close() (err error) {
	for _, client := range []*nbd.Client{s.Disk, s.OverwrittenBlocks} {
		if client == nil {
			continue
		}
		if failed := client.Close(); !errors.Is(failed, net.ErrClosed) { // the server may have closed first
			err = errors.Join(err, failed)
		}
	}
	return err
}

// DirtyExtents returns the dirty ranges of a QEMU dirty bitmap. The NBD client must come from
// nbd.DialWithDirtyBitmap.
func DirtyExtents(bitmapExport *nbd.Client) (sparse.Ranges, error) {
	// The list must not be nil, because a nil list means that the changed ranges are unknown.
	dirty := sparse.Ranges{}
	for from := int64(0); from < bitmapExport.Size(); {
		run, err := nextData(bitmapExport, from)
		if err != nil {
			return nil, err
		}
		if run.End == 0 {
			break
		}
		dirty, from = append(dirty, run), run.End
	}
	return dirty, nil
}

// maxReopens limits how many times in a row the NBD connections to a disk are reopened after a
// failed request.
const maxReopens = 5

// viewSource reads a point-in-time view of a disk over NBD, as a repository.SparseSource. It
// reconnects after a failed request, so that a lost connection does not fail the snapshot.
type viewSource struct {
	ctx  context.Context
	open func(context.Context) (PointInTimeDiskReader, error)

	mu       sync.Mutex
	view     PointInTimeDiskReader // zero while closed
	failures int                   // failures since the last success
}

func (d *viewSource) get() (PointInTimeDiskReader, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.view.Disk != nil {
		return d.view, nil
	}
	var err error
	d.view, err = d.open(d.ctx)
	return d.view, err
}

// shouldRetry closes the connections that a request failed on. It reports, after a backoff, whether
// to try the request again.
func (d *viewSource) shouldRetry(view PointInTimeDiskReader) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if view.Disk != nil && d.view == view {
		_ = view.Close()
		d.view = PointInTimeDiskReader{}
	}
	d.failures++
	if d.failures > maxReopens || d.ctx.Err() != nil {
		return false
	}
	time.Sleep(time.Duration(d.failures) * 50 * time.Millisecond)
	return true
}

func (d *viewSource) withRetry(do func(PointInTimeDiskReader) error) error {
	for {
		view, err := d.get()
		if err == nil {
			err = do(view)
		}
		if err == nil {
			d.mu.Lock()
			defer d.mu.Unlock()
			d.failures = 0
			return nil
		}
		if !d.shouldRetry(view) {
			return errors.Join(withoutEOF(err), d.ctx.Err())
		}
	}
}

// withoutEOF keeps the end of a connection from passing for that of the disk's data, after which a copy would have only holes.
func withoutEOF(err error) error {
	if errors.Is(err, io.EOF) {
		return errors.New(err.Error())
	}
	return err
}

// ReadAt implements io.ReaderAt.
func (d *viewSource) ReadAt(p []byte, off int64) (n int, err error) {
	err = d.withRetry(func(s PointInTimeDiskReader) (err error) {
		wanted := p[:min(int64(len(p)), max(0, s.Disk.Size()-off))]
		n, err = s.ReadAt(wanted, off)
		return err
	})
	if err == nil && n < len(p) {
		err = io.EOF
	}
	return n, err
}

// NextDataRange implements repository.SparseSource.
func (d *viewSource) NextDataRange(from int64) (run sparse.Range, err error) {
	err = d.withRetry(func(s PointInTimeDiskReader) (err error) {
		if s.OverwrittenBlocks == nil {
			run, err = nextData(s.Disk, from)
			return err
		}
		run, err = dataInEither(s.Disk, s.OverwrittenBlocks, from)
		return err
	})
	switch {
	case err != nil:
		return run, fmt.Errorf("query the allocation of a disk: %w", err)
	case run.End == 0:
		return run, io.EOF
	}
	return run, nil
}

// A search for allocated data first queries the block status of firstWindow bytes of a disk. While
// the search finds only holes, it continues in steps of holeWindow bytes, which is close to the
// maximum length of an NBD request.
const (
	firstWindow = 1 << 30
	holeWindow  = 4<<30 - 2<<20
)

// dataInEither returns the first range at or after from that may be non-zero in the running disk
// (live) or in the scratch file of overwritten blocks (old). It returns the zero Extent if there is
// none.
//
// The two NBD exports are searched side by side, one limited range at a time. The scratch file is
// mostly empty, so an unlimited search would scan it to its end again for every data range of the
// running disk.
func dataInEither(live, old *nbd.Client, from int64) (sparse.Range, error) {
	for end := from + firstWindow; from < max(live.Size(), old.Size()); from, end = end, end+holeWindow {
		run, err := dataBefore(live, from, end)
		if err != nil {
			return run, err
		}
		// Query the scratch file (old) after the running disk. If the guest zeroes data between the
		// two queries, QEMU has copied that data to the scratch file by then.
		earlier, err := dataBefore(old, from, end)
		if earlier.End != 0 && (run.End == 0 || earlier.Start < run.Start) {
			run = earlier
		}
		if err != nil || run.End != 0 {
			return run, err
		}
	}
	return sparse.Range{}, nil
}

// nextData returns the first byte range of an NBD export at or after from that may be non-zero, or
// the zero Extent if there is none.
func nextData(client *nbd.Client, from int64) (run sparse.Range, err error) {
	for end := from + firstWindow; from < client.Size() && run.End == 0 && err == nil; from, end = end, end+holeWindow {
		run, err = dataBefore(client, from, end)
	}
	return run, err
}

// dataBefore returns the first byte range of an NBD export in [from, end) that may be non-zero, or
// the zero Extent if there is none.
func dataBefore(client *nbd.Client, from, end int64) (run sparse.Range, err error) {
	end = min(end, client.Size())
	for at := from; at < end; {
		extents, err := client.BlockStatus(at, end-at)
		if errors.Is(err, nbd.ErrNotSupported) {
			return sparse.Range{Start: from, End: client.Size()}, nil
		}
		if err != nil {
			return run, err
		}
		for _, e := range extents {
			switch {
			case !e.Zero && run.End == 0:
				run = sparse.Range{Start: at, End: at + e.Length}
			case !e.Zero:
				run.End = at + e.Length
			case run.End != 0:
				return run, nil
			}
			at += e.Length
		}
		if run.End != 0 { // if the data continues, the next call returns the rest
			break
		}
	}
	run.End = min(run.End, client.Size())
	return run, nil
}

func (d *viewSource) close() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.view.Close()
}

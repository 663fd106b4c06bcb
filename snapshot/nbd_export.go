package snapshot

import (
	"context"
	"errors"
	"io"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"vmctl/snapshot/repository"
	"vmctl/store/sparse"
	"vmctl/vm/disk"
	"vmctl/vm/nbd"
	"vmctl/vm/wait"
)

// InstantRestoreDisk is an nbd.Device that serves a snapshot's disk to a running guest, for instant
// restore.
//
// Reads never fail, because the guest would take an error for a broken disk. A read blocks until
// the snapshot is readable again, or a LossPolicy gives the data up. If the agent exits first, the request stays unanswered, and QEMU
// sends it again to the restarted agent.
type InstantRestoreDisk struct {
	Disk        Disk
	SnapshotKey string // the snapshot's key in its store
	// OpenStore returns the store that holds the snapshot. It is called again after each failure.
	OpenStore func(context.Context) (*Store, error)
	// OpenCopy, if not nil, opens the disk in any other store that has the snapshot.
	OpenCopy func(context.Context) (*repository.SnapshotStreamReader, error)
	// OnStall is called with the cause once a read has waited for stallThreshold, and with nil when
	// no read is stalled any more.
	OnStall func(why error)

	readOnly
	ctx        context.Context
	lossPolicy atomic.Pointer[LossPolicy]
	lastOpened atomic.Pointer[repository.SnapshotStreamReader]

	mu      sync.Mutex
	stream  *repository.SnapshotStreamReader // nil until opened
	stalled int                              // number of stalled reads
	lastErr error                            // the most recent failure
}

const (
	// stallThreshold is how long a read waits before OnStall is called.
	stallThreshold = 10 * time.Second
	// readRetryInterval is the delay between two attempts to read.
	readRetryInterval = time.Second
	// initialReadTimeout is the timeout of the first attempt to read from the backup storage. The
	// timeout doubles each time it expires, up to maxReadTimeout, so that a read eventually
	// succeeds even over a very slow link.
	initialReadTimeout = time.Minute
	maxReadTimeout     = 16 * time.Minute
)

var _ nbd.SparseDevice = (*InstantRestoreDisk)(nil)

var errNoResponse = errors.New("the storage backend does not answer")

// NBDExports returns the disk's read-only exports by name, which can be served until ctx is done. The raw one is for a restore
// that release 0.3.0 has begun.
func (l *InstantRestoreDisk) NBDExports(ctx context.Context) map[string]nbd.Export {
	l.ctx, l.lastErr = ctx, errNoResponse
	return map[string]nbd.Export{
		l.Disk.Name:                          {Device: l, ReadOnly: true},
		l.Disk.Name + disk.Qcow2ExportSuffix: {Device: qcow2Device{Qcow2View: disk.Qcow2View{Disk: l}}, ReadOnly: true},
	}
}

// qcow2Device is an nbd.SparseDevice, because a QEMU that reconnects to the raw export expects block status again.
type qcow2Device struct {
	disk.Qcow2View
	readOnly
}

func (d qcow2Device) NextDataRange(from int64) (start, end int64, _ error) {
	return from, d.Size(), nil
}

// Size implements nbd.Device.
func (l *InstantRestoreDisk) Size() int64 { return l.Disk.Size }

// ReadAt implements nbd.Device.
func (l *InstantRestoreDisk) ReadAt(p []byte, off int64) (int, error) {
	err := l.retry(l.ctx, sparse.Between(off, off+int64(len(p))), func(stream *repository.SnapshotStreamReader) error {
		if policy := l.lossPolicy.Load(); policy != nil {
			return policy.read(stream, p, off)
		}
		n, err := stream.ReadAt(p, off)
		if errors.Is(err, io.EOF) { // reads past the end return zeroes
			clear(p[n:])
			return nil
		}
		return err
	})
	if errors.Is(err, errAbandoned) {
		clear(p)
	} else if err != nil {
		return 0, err
	}
	return len(p), nil
}

// NextDataRange implements nbd.SparseDevice. Like ReadAt, it blocks until the snapshot is readable.
func (l *InstantRestoreDisk) NextDataRange(from int64) (start, end int64, err error) {
	var run sparse.Range
	err = l.retry(l.ctx, sparse.Between(from, l.Size()), func(stream *repository.SnapshotStreamReader) (err error) {
		if run, err = stream.NextDataRange(from); errors.Is(err, io.EOF) {
			return nil
		}
		if errors.Is(err, repository.ErrDamaged) { // it counts as data, so that only a read of it waits
			run = sparse.Between(from, min(from+1<<20, l.Size()))
			return nil
		}
		return err
	})
	if errors.Is(err, errAbandoned) || (err == nil && run.End == 0) {
		err = io.EOF
	}
	return run.Start, run.End, err
}

// DataRanges implements disk.MappedReader. Like ReadAt, it blocks until the snapshot is readable.
func (l *InstantRestoreDisk) DataRanges(within sparse.Range) (ranges sparse.Ranges, err error) {
	err = l.retry(l.ctx, within, func(stream *repository.SnapshotStreamReader) (err error) {
		ranges, err = stream.DataRanges(within)
		return err
	})
	if errors.Is(err, errAbandoned) {
		return nil, nil
	}
	return ranges, err
}

// RangesToStream is like DataRanges, but gives nothing up: all of an abandoned snapshot counts as data. QEMU then asks for the parts
// that it lacks, and only those are listed as lost.
func (l *InstantRestoreDisk) RangesToStream(ctx context.Context, within sparse.Range) (ranges sparse.Ranges, err error) {
	err = l.retry(ctx, sparse.Range{}, func(stream *repository.SnapshotStreamReader) (err error) {
		ranges, err = stream.DataRanges(within)
		return err
	})
	if errors.Is(err, errAbandoned) {
		return sparse.Ranges{within}, nil
	}
	if err != nil {
		return nil, context.Cause(ctx)
	}
	return ranges, nil
}

// retry calls read until it succeeds. It returns nbd.ErrCloseWithoutReply if ctx
// is done first, and errAbandoned if the wanted range is given up.
func (l *InstantRestoreDisk) retry(ctx context.Context, wanted sparse.Range, read func(*repository.SnapshotStreamReader) error) error {
	answered, counted := false, false // guarded by l.mu
	stallTimer := time.AfterFunc(stallThreshold, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if counted = !answered; counted {
			l.addStalled(1)
		}
	})
	defer func() {
		stallTimer.Stop()
		l.mu.Lock()
		defer l.mu.Unlock()
		if answered = true; counted {
			l.addStalled(-1)
		}
	}()
	for timeout := initialReadTimeout; ; {
		if l.abandon(wanted) {
			return errAbandoned
		}
		began := time.Now()
		err := l.readOnce(ctx, read, timeout)
		if err == nil {
			return nil
		}
		if time.Since(began) >= timeout {
			timeout = min(2*timeout, maxReadTimeout)
		}
		l.mu.Lock()
		l.lastErr, l.stream = err, nil
		l.mu.Unlock()
		if !wait.Sleep(ctx, readRetryInterval) {
			return nbd.ErrCloseWithoutReply
		}
	}
}

func (l *InstantRestoreDisk) readOnce(ctx context.Context, read func(*repository.SnapshotStreamReader) error, timeout time.Duration) error {
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, errNoResponse)
	defer cancel()
	l.mu.Lock()
	stream := l.stream
	l.mu.Unlock()
	if stream == nil {
		var err error
		stream, err = l.open(ctx, l.lossPolicy.Load() != nil)
		if err != nil {
			return err
		}
		l.mu.Lock()
		l.stream = stream
		l.mu.Unlock()
	}
	return read(stream.WithContext(ctx))
}

// addStalled adjusts the number of stalled reads and calls OnStall when a stall begins or ends. The
// caller must hold l.mu.
func (l *InstantRestoreDisk) addStalled(delta int) {
	was := l.stalled
	if l.stalled += delta; l.ctx.Err() != nil { // the agent is exiting, and QEMU will repeat the stalled reads after it restarts
		return
	}
	switch {
	case was == 0:
		l.OnStall(l.lastErr)
	case l.stalled == 0:
		l.OnStall(nil)
	}
}

// readOnly completes an nbd.Device whose server refuses writes.
type readOnly struct{}

func (readOnly) WriteAt([]byte, int64) (int, error) { return 0, syscall.EPERM }
func (readOnly) Discard(int64, int64, bool) error   { return syscall.EPERM }
func (readOnly) Flush() error                       { return nil }

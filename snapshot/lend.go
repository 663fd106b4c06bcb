package snapshot

import (
	"context"
	"errors"
	"io"
	"sync"
	"syscall"
	"time"

	"vmctl/snapshot/nbd"
	"vmctl/snapshot/repository"
)

// DiskExport is an nbd.Device that serves a snapshot's disk to a running guest, for instant
// restore.
//
// Reads never fail, because the guest would take an error for a broken disk. A read blocks until
// the snapshot is readable again. If the agent exits first, the request stays unanswered for the
// next agent to serve.
type Loan struct {
	Disk Disk
	Key  string // the snapshot's key in its store
	// OpenStore returns the store that holds the snapshot. It is called again after each failure.
	Shelf func(context.Context) (*Shelf, error)
	// OnStall is called with the cause once a read has waited for stallThreshold, and with nil when
	// no read is stalled any more.
	Waits func(why error)

	life context.Context

	mu     sync.Mutex
	stream *repository.Stream // nil until opened
	long   int                // number of stalled reads
	failed error              // the most recent failure
}

const (
	// stallThreshold is how long a read waits before OnStall is called.
	longWait = 10 * time.Second
	// readRetryInterval is the delay between two attempts to read.
	retryRead = time.Second
	// initialReadTimeout is the timeout of a first attempt. The timeout doubles each time it
	// expires, up to maxReadTimeout, because the link to the backend may be that slow.
	readBound = time.Minute
	readMost  = 16 * time.Minute
)

var _ nbd.Sparse = (*Loan)(nil)

var errSilent = errors.New("it does not answer")

// NBDExport returns the disk as a read-only export that can be served until ctx is done.
func (l *Loan) Lend(ctx context.Context) nbd.Export {
	l.life, l.failed = ctx, errSilent
	return nbd.Export{Device: l, ReadOnly: true}
}

// Size implements nbd.Device.
func (l *Loan) Size() int64 { return l.Disk.Size }

// ReadAt implements nbd.Device.
func (l *Loan) ReadAt(p []byte, off int64) (int, error) {
	err := l.retry(func(stream *repository.Stream) error {
		n, err := stream.ReadAt(p, off)
		if errors.Is(err, io.EOF) { // reads past the end return zeroes
			clear(p[n:])
			return nil
		}
		return err
	})
	if err != nil {
		return 0, err
	}
	return len(p), nil
}

// Data implements nbd.Sparse. Like ReadAt, it blocks until the snapshot is readable.
func (l *Loan) Data(from int64) (start, end int64, err error) {
	var run repository.Extent
	err = l.retry(func(stream *repository.Stream) (err error) {
		if run, err = stream.Data(from); errors.Is(err, io.EOF) {
			return nil
		}
		return err
	})
	if err == nil && run.End == 0 {
		err = io.EOF
	}
	return run.Start, run.End, err
}

// retry calls read until it succeeds. It returns nbd.ErrHangup if the export's context is done
// first.
func (l *Loan) retry(read func(*repository.Stream) error) error {
	answered, counted := false, false // guarded by l.mu
	long := time.AfterFunc(longWait, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if counted = !answered; counted {
			l.wait(1)
		}
	})
	defer func() {
		long.Stop()
		l.mu.Lock()
		defer l.mu.Unlock()
		if answered = true; counted {
			l.wait(-1)
		}
	}()
	for bound := readBound; ; {
		began := time.Now()
		err := l.try(read, bound)
		if err == nil {
			return nil
		}
		if time.Since(began) >= bound {
			bound = min(2*bound, readMost)
		}
		l.mu.Lock()
		l.failed, l.stream = err, nil
		l.mu.Unlock()
		select {
		case <-time.After(retryRead):
		case <-l.life.Done():
			return nbd.ErrHangup
		}
	}
}

func (l *Loan) try(read func(*repository.Stream) error, bound time.Duration) error {
	ctx, cancel := context.WithTimeoutCause(l.life, bound, errSilent)
	defer cancel()
	l.mu.Lock()
	stream := l.stream
	l.mu.Unlock()
	if stream == nil {
		shelf, err := l.Shelf(ctx)
		if err != nil {
			return err
		}
		if stream, err = shelf.repository.OpenStream(ctx, l.Key, diskPart+l.Disk.Name); err != nil {
			return err
		}
		l.mu.Lock()
		l.stream = stream
		l.mu.Unlock()
	}
	return read(stream.With(ctx))
}

// addStalled adjusts the number of stalled reads and calls OnStall when a stall begins or ends. The
// caller must hold l.mu.
func (l *Loan) wait(more int) {
	was := l.long
	if l.long += more; l.life.Err() != nil { // the next agent takes over
		return
	}
	switch {
	case was == 0:
		l.Waits(l.failed)
	case l.long == 0:
		l.Waits(nil)
	}
}

// WriteAt implements nbd.Device. The server refuses writes.
func (l *Loan) WriteAt([]byte, int64) (int, error) { return 0, syscall.EPERM }

// Discard implements nbd.Device.
func (l *Loan) Discard(int64, int64, bool) error { return syscall.EPERM }

// Flush implements nbd.Device.
func (l *Loan) Flush() error { return nil }

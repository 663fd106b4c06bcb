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

// Loan is a disk of a snapshot that a guest reads while it runs. It is served by package nbd.
//
// No read fails: a guest would take that for a broken disk. It waits until the snapshot can be
// read again, and when the agent ends it is left without an answer, for the next one.
type Loan struct {
	Disk Disk
	Key  string // of the snapshot
	// Shelf gives the place that has it. It is asked again after each failure.
	Shelf func(context.Context) (*Shelf, error)
	// Waits is told why reads wait, if one has for long, and of the end of that: nil.
	Waits func(why error)

	life context.Context

	mu     sync.Mutex
	stream *repository.Stream // nil: to be opened
	long   int                // reads that have waited for long
	failed error              // the last failure
}

const (
	// longWait is when somebody has to hear that a read waits.
	longWait = 10 * time.Second
	// retryRead is the time between two tries.
	retryRead = time.Second
	// readBound is how long a place has to answer at first. It is doubled each time that it was too
	// short, up to readMost: a line may be that slow.
	readBound = time.Minute
	readMost  = 16 * time.Minute
)

var _ nbd.Sparse = (*Loan)(nil)

var errSilent = errors.New("it does not answer")

// Lend makes the disk one to be served until ctx ends.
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
		if errors.Is(err, io.EOF) { // what is behind the end is empty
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

// Data implements nbd.Sparse. It waits for the snapshot as a read does.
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

// retry calls read until it succeeds. It returns nbd.ErrHangup if the loan ends first.
func (l *Loan) retry(read func(*repository.Stream) error) error {
	answered, counted := false, false // under l.mu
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

// wait counts the reads that have waited for long. It is called with l.mu held.
func (l *Loan) wait(more int) {
	was := l.long
	if l.long += more; l.life.Err() != nil { // the next agent goes on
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

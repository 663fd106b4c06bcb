package guard

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// background runs all work that may block: signal handling, logging and QMP. Its goroutines never
// touch the loop's state. They publish results in atomic fields and wake the loop through an
// eventfd.
type side struct {
	event    int
	log      *slog.Logger
	notes    chan note
	asks     chan struct{}
	jobs     chan func() // buffers the single userfaultfd injection
	releases chan release
	stop     context.CancelFunc
	closed   sync.WaitGroup

	terminate atomic.Bool
	resumed   atomic.Bool
	injected  atomic.Pointer[injection]
}

// backgroundStopTimeout is how long an exiting guard waits for its background goroutines.
const sideBound = 2 * time.Second

type note struct {
	level   slog.Level
	message string
	value   int64
}

func newSide(log *slog.Logger) (*side, error) {
	fd, err := unix.Eventfd(0, unix.EFD_CLOEXEC|unix.EFD_NONBLOCK)
	if err != nil {
		return nil, fmt.Errorf("create eventfd: %w", err)
	}
	return &side{event: fd, log: log, notes: make(chan note, 64), asks: make(chan struct{}, 1), jobs: make(chan func(), 1), releases: make(chan release, 1)}, nil
}

// start launches the background goroutines, which run until close.
func (s *side) start(ctx context.Context, qmpSocket string, watch *sentinel) {
	inner, cancel := context.WithCancel(context.WithoutCancel(ctx))
	s.stop = cancel
	s.closed.Go(func() { s.signals(ctx, inner) })
	s.closed.Go(func() { s.write(inner) })
	s.closed.Go(func() { s.userfaults(inner) })
	s.closed.Go(func() { s.resumer(inner, qmpSocket) })
	if watch != nil {
		s.closed.Go(func() { watch.run(inner, s.log) })
	}
}

// close stops the goroutines and waits for them with a timeout. One of them may be stuck writing to
// the log, and the process is about to exit anyway.
func (s *side) close() {
	s.stop()
	done := make(chan struct{})
	go func() { s.closed.Wait(); close(done) }()
	select {
	case <-done:
		_ = unix.Close(s.event)
	case <-time.After(sideBound):
	}
}

// watchSignals turns a termination signal or the cancellation of outer into a terminate event for
// the loop.
func (s *side) signals(outer, inner context.Context) {
	ch := make(chan os.Signal, 4)
	// SIGHUP is caught and discarded rather than ignored, because QEMU would inherit SIG_IGN.
	signal.Notify(ch, syscall.SIGTERM, syscall.SIGINT, syscall.SIGHUP)
	defer signal.Stop(ch)
	end := outer.Done()
	for {
		select {
		case <-inner.Done():
			return
		case <-end:
			end = nil
		case sig := <-ch:
			if sig == syscall.SIGHUP {
				continue
			}
		}
		s.terminate.Store(true)
		s.wake()
	}
}

// writeLogs writes queued log entries, and drains the queue before it returns.
func (s *side) write(ctx context.Context) {
	for {
		select {
		case n := <-s.notes:
			s.log.Log(ctx, n.level, n.message, "value", n.value)
			continue
		default:
		}
		select {
		case n := <-s.notes:
			s.log.Log(ctx, n.level, n.message, "value", n.value)
		case <-ctx.Done():
			return
		}
	}
}

// logAsync queues a log entry without blocking. The entry is dropped if the queue is full, for
// example because the log's disk hangs.
func (s *side) note(level slog.Level, message string, value int64) {
	select {
	case s.notes <- note{level, message, value}:
	default:
	}
}

// requestResume never blocks, because the loop requests another resume only after the previous one
// has completed.
func (s *side) askResume() { s.asks <- struct{}{} }

func (s *side) resumer(ctx context.Context, socket string) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.asks:
		}
		if err := resumeGuest(ctx, socket); err != nil {
			s.log.Error("let the guest continue after a pause", "error", err)
		}
		s.resumed.Store(true)
		s.wake()
	}
}

// takeEvents returns and clears the pending events. Only the loop calls it. resumed means that the
// requested `cont` has completed and none is in flight.
func (s *side) news() (terminate, resumed bool) {
	var count [8]byte
	_, _ = unix.Read(s.event, count[:])
	return s.terminate.Swap(false), s.resumed.Swap(false)
}

func (s *side) wake() {
	one := [8]byte{1}
	_, _ = unix.Write(s.event, one[:])
}

// runWithTimeout runs f, which may hang on a failed disk, and stops waiting after timeout. The
// goroutine may leak, which is harmless because the process is about to exit.
func within[T any](bound time.Duration, f func() T) (result T, ok bool) {
	done := make(chan T, 1)
	go func() { done <- f() }()
	select {
	case result = <-done:
		return result, true
	case <-time.After(bound):
		return result, false
	}
}

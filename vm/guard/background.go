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

	"vmctl/vm/flash"
	"vmctl/vm/tpmrelay"
)

// background runs all of the guard's work that may block: signal handling, logging and QMP. Its
// goroutines never touch the event loop's state. They publish results in atomic fields and wake the
// loop through an eventfd.
type background struct {
	eventFD           int
	log               *slog.Logger
	logQueue          chan logEntry
	resumeRequests    chan struct{}
	jobs              chan func() // work that may block; the only job ever sent creates a userfaultfd inside QEMU
	unprotectRequests chan unprotectRequest
	stop              context.CancelFunc
	workers           sync.WaitGroup

	terminate atomic.Bool
	resumed   atomic.Bool
	injected  atomic.Pointer[injection]
}

// backgroundStopTimeout is how long an exiting guard waits for its background goroutines.
const backgroundStopTimeout = 2 * time.Second

type logEntry struct {
	level   slog.Level
	message string
	value   int64
}

func newBackground(log *slog.Logger) (*background, error) {
	fd, err := unix.Eventfd(0, unix.EFD_CLOEXEC|unix.EFD_NONBLOCK)
	if err != nil {
		return nil, fmt.Errorf("create eventfd: %w", err)
	}
	return &background{
		eventFD:           fd,
		log:               log,
		logQueue:          make(chan logEntry, 64),
		resumeRequests:    make(chan struct{}, 1),
		jobs:              make(chan func(), 1),
		unprotectRequests: make(chan unprotectRequest, 1),
	}, nil
}

// start launches the background goroutines, which run until close.
func (b *background) start(ctx context.Context, qmpSocket string, watch *sentinelServer, tpm *tpmrelay.Relay, syncer *flash.Syncer) {
	inner, cancel := context.WithCancel(context.WithoutCancel(ctx))
	b.stop = cancel
	b.workers.Go(func() { b.watchSignals(ctx, inner) })
	b.workers.Go(func() { b.writeLogs(inner) })
	b.workers.Go(func() { b.runUserfaultWorker(inner) })
	b.workers.Go(func() { b.runResumer(inner, qmpSocket) })
	if tpm != nil {
		b.workers.Go(func() { tpm.Run(inner) })
	}
	if syncer != nil {
		b.workers.Go(func() { syncer.Run(inner) })
	}
	if watch != nil {
		b.workers.Go(func() { watch.run(inner, b.log) })
	}
}

// close stops the goroutines and waits for them with a timeout. One of them may be stuck writing to
// the log, and the process is about to exit anyway.
func (b *background) close() {
	b.stop()
	done := make(chan struct{})
	go func() { b.workers.Wait(); close(done) }()
	select {
	case <-done:
		_ = unix.Close(b.eventFD)
	case <-time.After(backgroundStopTimeout):
	}
}

// watchSignals tells the event loop to terminate QEMU when the guard receives a termination signal
// or outer is canceled. It returns when inner is canceled.
func (b *background) watchSignals(outer, inner context.Context) {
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
		b.terminate.Store(true)
		b.wake()
	}
}

// writeLogs writes queued log entries, and drains the queue before it returns.
func (b *background) writeLogs(ctx context.Context) {
	for {
		select {
		case n := <-b.logQueue:
			b.log.Log(ctx, n.level, n.message, "value", n.value)
			continue
		default:
		}
		select {
		case n := <-b.logQueue:
			b.log.Log(ctx, n.level, n.message, "value", n.value)
		case <-ctx.Done():
			return
		}
	}
}

// logAsync queues a log entry without blocking. The entry is dropped if the queue is full, for
// example because the log's disk hangs.
func (b *background) logAsync(level slog.Level, message string, value int64) {
	select {
	case b.logQueue <- logEntry{level, message, value}:
	default:
	}
}

// requestResume asks a background goroutine to send the QMP command `cont`. It never blocks,
// because the event loop requests another resume only after the previous one has completed.
func (b *background) requestResume() { b.resumeRequests <- struct{}{} }

func (b *background) runResumer(ctx context.Context, socket string) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-b.resumeRequests:
		}
		if err := resumeGuest(ctx, socket); err != nil {
			b.log.Error("cannot resume the guest after a checkpoint pause", "error", err)
		}
		b.resumed.Store(true)
		b.wake()
	}
}

// takeEvents returns and clears the pending events. Only the event loop calls it. resumed means
// that the requested QMP `cont` has completed and no other is in flight.
func (b *background) takeEvents() (terminate, resumed bool) {
	var count [8]byte
	_, _ = unix.Read(b.eventFD, count[:])
	return b.terminate.Swap(false), b.resumed.Swap(false)
}

func (b *background) wake() {
	one := [8]byte{1}
	_, _ = unix.Write(b.eventFD, one[:])
}

// runWithTimeout runs f, which may hang on a failed disk, and stops waiting after timeout. The
// goroutine may leak, which is harmless because the process is about to exit.
func runWithTimeout[T any](timeout time.Duration, f func() T) (result T, ok bool) {
	done := make(chan T, 1)
	go func() { done <- f() }()
	select {
	case result = <-done:
		return result, true
	case <-time.After(timeout):
		return result, false
	}
}

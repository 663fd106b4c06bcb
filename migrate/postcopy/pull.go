package postcopy

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"time"

	"vmctl/ha/wire"
	"vmctl/vm/wait"
)

// GuestMemory is the RAM of the running guest, which is filled page by page. SendPages skips pages
// that are already present. Finish declares all remaining pages to be zero.
type GuestMemory interface {
	// NextRequest waits for the next page fault and returns its offset. It returns io.EOF once all
	// pages are present.
	NextRequest() (offset int64, err error)
	HasSent(offset int64) bool
	SendPages(offset int64, data []byte) error
	Finish() error
	Close() error
}

// MemoryPullConfig configures the transfer of one guest's memory.
type MemoryPullConfig struct {
	Memory GuestMemory
	Size   int64 // RAM size in bytes
	// DevicesLoaded is closed once QEMU has loaded the guest's devices. It is nil if QEMU has done so already.
	DevicesLoaded <-chan struct{}
	// Dial connects to the source. It returns ErrGone if the source no longer has the memory.
	Dial func(ctx context.Context) (*wire.Conn, error)
	// ReconnectTimeout is how long the guest may wait for a lost connection to be restored.
	ReconnectTimeout time.Duration
	Log              *slog.Logger
}

// Errors that end a MemoryPull before all memory has arrived. The missing memory is lost.
var (
	ErrGone        = errors.New("the source node does not have the guest's memory any more")
	errUnreachable = errors.New("the source node, which has the rest of the guest's memory, cannot be reached")
)

const (
	// pipelineDepth is the number of background chunk requests in flight. Faulted pages queue
	// behind them on the link.
	pipelineDepth = 3
	// faultWindow is the size of the aligned range that is fetched with a faulted page.
	faultWindow = 16 * pageSize
	// redialInterval is the delay before reconnecting.
	redialInterval = 200 * time.Millisecond
)

// MemoryPull fetches a guest's memory from the source. It runs until all memory has arrived, the
// memory is lost, or Close is called.
type MemoryPull struct {
	config  MemoryPullConfig
	cancel  context.CancelCauseFunc
	workers sync.WaitGroup
	faults  chan int64
	begin   chan struct{}
	once    sync.Once
	done    chan struct{}

	mu           sync.Mutex
	zero         []uint64  // bitmap of pages known to be zero, which are given to QEMU only when the guest touches them
	lastReceived time.Time // when data last arrived
	received     int64     // bytes of background chunks received
	total        int64
	finished     bool // the transfer has ended, and err holds its result
	err          error
}

// StartMemoryPull begins serving page faults. The background transfer waits for StartBackgroundFetch.
func StartMemoryPull(config MemoryPullConfig) *MemoryPull {
	ctx, cancel := context.WithCancelCause(context.Background())
	p := &MemoryPull{
		config: config, cancel: cancel, faults: make(chan int64, 1024), begin: make(chan struct{}), done: make(chan struct{}),
		zero: make([]uint64, (config.Size/pageSize+63)/64),
	}
	context.AfterFunc(ctx, func() { config.Memory.Close() })
	p.workers.Go(func() { p.finish(p.readFaults(ctx)) }) // returns when all pages are present
	p.workers.Go(func() { p.fail(p.withReconnect(ctx, p.serveFaults)) })
	p.workers.Go(func() { p.fail(p.fetchBackground(ctx)) })
	go func() {
		p.workers.Wait()
		close(p.done)
	}()
	return p
}

// StartBackgroundFetch starts fetching the pages that the guest has not touched.
func (p *MemoryPull) StartBackgroundFetch() { p.once.Do(func() { close(p.begin) }) }

// Done returns a channel that is closed when the transfer has ended.
func (p *MemoryPull) Done() <-chan struct{} { return p.done }

// Err waits for the transfer to end, and returns nil if all memory has arrived.
func (p *MemoryPull) Err() error {
	<-p.done
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.err
}

// Close aborts an unfinished transfer. The guest then blocks when it touches a missing page.
func (p *MemoryPull) Close() {
	p.fail(context.Canceled)
	<-p.done
}

// Progress returns the received and the total bytes of the background transfer.
func (p *MemoryPull) Progress() (receivedBytes, totalBytes int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.received, p.total
}

// finish stops the transfer with the result err, unless it already has a result.
func (p *MemoryPull) finish(err error) {
	p.mu.Lock()
	if !p.finished {
		p.finished, p.err = true, err
	}
	p.mu.Unlock()
	p.cancel(err)
}

// fail calls finish if err is not nil.
func (p *MemoryPull) fail(err error) {
	if err != nil {
		p.finish(err)
	}
}

func (p *MemoryPull) markReceived() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lastReceived = time.Now()
}

// receivedSince reports whether any data has arrived after moment.
func (p *MemoryPull) receivedSince(moment time.Time) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.lastReceived.After(moment)
}

// readFaults queues the guest's page faults for fetching. It resolves faults on known zero pages
// locally.
func (p *MemoryPull) readFaults(ctx context.Context) error {
	for {
		offset, err := p.config.Memory.NextRequest()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if p.isZero(offset) {
			if err := p.config.Memory.SendPages(offset, make([]byte, pageSize)); err != nil {
				return err
			}
			continue
		}
		select {
		case p.faults <- offset:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// withReconnect runs do on a connection, and again on a new one whenever the connection is lost.
func (p *MemoryPull) withReconnect(ctx context.Context, do func(context.Context, *wire.Conn) error) error {
	var failingSince time.Time // start of the current outage
	for {
		conn, err := p.config.Dial(ctx)
		if err == nil {
			stop := context.AfterFunc(ctx, func() { conn.Close() })
			err = do(ctx, conn)
			stop()
			conn.Close()
		}
		if failingSince.IsZero() || p.receivedSince(failingSince) {
			failingSince = time.Now()
		}
		var memoryErr *guestMemoryError
		switch {
		case err == nil || ctx.Err() != nil:
			return nil
		case errors.As(err, &memoryErr), errors.Is(err, ErrGone):
			return err
		case time.Since(failingSince) > p.config.ReconnectTimeout:
			return fmt.Errorf("%w: %w", errUnreachable, err)
		}
		p.config.Log.Info("lost the post-copy connection to the source; reconnecting", "error", err)
		if !wait.Sleep(ctx, redialInterval) {
			return nil
		}
	}
}

// guestMemoryError marks an error from GuestMemory, which reconnecting cannot fix.
type guestMemoryError struct{ error }

func (e *guestMemoryError) Unwrap() error { return e.error }

func (p *MemoryPull) put(offset int64, data []byte) error {
	if err := p.config.Memory.SendPages(offset, data); err != nil {
		return &guestMemoryError{err}
	}
	return nil
}

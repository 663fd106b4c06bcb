package postcopy

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"time"

	"vmctl/snapshot/wire"
)

// GuestMemory is the RAM of the running guest, which is filled page by page. Put skips pages that
// are already present. End declares all remaining pages to be zero.
type Taker interface {
	// Next waits for the next page fault and returns its offset. It returns io.EOF once all pages
	// are present.
	Next() (offset int64, err error)
	Has(offset int64) bool
	Put(offset int64, data []byte) error
	End() error
	Close() error
}

// Config configures the transfer of one guest's memory.
type Config struct {
	Taker Taker
	Size  int64 // RAM size in bytes
	// Dial connects to the source. It returns ErrGone if the source no longer has the memory.
	Dial func(ctx context.Context) (*wire.Conn, error)
	// ReconnectTimeout is how long the guest may wait for a lost connection to be restored.
	Patience time.Duration
	Log      *slog.Logger
}

// Errors that end a Pull before all memory has arrived. The missing memory is lost.
var (
	ErrGone = errors.New("the other node does not have the guest's memory any more")
	errLost = errors.New("the other node, which has the rest of the guest's memory, cannot be reached")
)

const (
	// pipelineDepth is the number of background chunk requests in flight. Faulted pages queue
	// behind them on the link.
	ahead = 3
	// faultWindow is the size of the aligned range that is fetched with a faulted page.
	around = 16 * page
	// redialInterval is the delay before reconnecting.
	again = 200 * time.Millisecond
)

// Pull fetches a guest's memory from the source. It runs until all memory has arrived, the memory
// is lost, or Close is called.
type Pull struct {
	config Config
	cancel context.CancelCauseFunc
	all    sync.WaitGroup
	wanted chan int64
	begin  chan struct{}
	once   sync.Once
	done   chan struct{}

	mu    sync.Mutex
	zero  []uint64  // bitmap of known zero pages, installed only on a fault
	heard time.Time // when data last arrived
	came  int64     // bytes of background chunks received
	total int64
	over  bool // err is final
	err   error
}

// Start begins serving page faults. The background transfer waits for StartBackground.
func Start(config Config) *Pull {
	ctx, cancel := context.WithCancelCause(context.Background())
	p := &Pull{
		config: config, cancel: cancel, wanted: make(chan int64, 1024), begin: make(chan struct{}), done: make(chan struct{}),
		zero: make([]uint64, (config.Size/page+63)/64),
	}
	context.AfterFunc(ctx, func() { config.Taker.Close() })
	p.all.Go(func() { p.end(p.listen(ctx)) }) // returns when all pages are present
	p.all.Go(func() { p.fail(p.keep(ctx, p.serveWanted)) })
	p.all.Go(func() { p.fail(p.behind(ctx)) })
	go func() {
		p.all.Wait()
		close(p.done)
	}()
	return p
}

// StartBackground starts fetching the pages that the guest has not touched.
func (p *Pull) Begin() { p.once.Do(func() { close(p.begin) }) }

// Done returns a channel that is closed when the transfer has ended.
func (p *Pull) Done() <-chan struct{} { return p.done }

// Err waits for the transfer to end, and returns nil if all memory has arrived.
func (p *Pull) Err() error {
	<-p.done
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.err
}

// Close aborts an unfinished transfer. The guest then blocks when it touches a missing page.
func (p *Pull) Close() {
	p.fail(context.Canceled)
	<-p.done
}

// Progress returns the received and the total bytes of the background transfer.
func (p *Pull) Progress() (came, total int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.came, p.total
}

// finish stops the transfer with the result err, unless it already has a result.
func (p *Pull) end(err error) {
	p.mu.Lock()
	if !p.over {
		p.over, p.err = true, err
	}
	p.mu.Unlock()
	p.cancel(err)
}

// fail calls finish if err is not nil.
func (p *Pull) fail(err error) {
	if err != nil {
		p.end(err)
	}
}

func (p *Pull) touch() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.heard = time.Now()
}

// receivedSince reports whether any data has arrived after moment.
func (p *Pull) cameSince(moment time.Time) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.heard.After(moment)
}

// readFaults queues the guest's page faults for fetching. It resolves faults on known zero pages
// locally.
func (p *Pull) listen(ctx context.Context) error {
	for {
		offset, err := p.config.Taker.Next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if p.isZero(offset) {
			if err := p.config.Taker.Put(offset, make([]byte, page)); err != nil {
				return err
			}
			continue
		}
		select {
		case p.wanted <- offset:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// withReconnect runs do on a connection, and again on a new one whenever the connection is lost.
func (p *Pull) keep(ctx context.Context, do func(context.Context, *wire.Conn) error) error {
	var failed time.Time // start of the current outage
	for {
		conn, err := p.config.Dial(ctx)
		if err == nil {
			stop := context.AfterFunc(ctx, func() { conn.Close() })
			err = do(ctx, conn)
			stop()
			conn.Close()
		}
		if failed.IsZero() || p.cameSince(failed) {
			failed = time.Now()
		}
		var own *takerError
		switch {
		case err == nil || ctx.Err() != nil:
			return nil
		case errors.As(err, &own), errors.Is(err, ErrGone):
			return err
		case time.Since(failed) > p.config.Patience:
			return fmt.Errorf("%w: %w", errLost, err)
		}
		p.config.Log.Info("the way to the guest's memory is lost for now", "error", err)
		select {
		case <-time.After(again):
		case <-ctx.Done():
			return nil
		}
	}
}

// guestMemoryError marks an error from GuestMemory, which reconnecting cannot fix.
type takerError struct{ error }

func (e *takerError) Unwrap() error { return e.error }

func (p *Pull) put(offset int64, data []byte) error {
	if err := p.config.Taker.Put(offset, data); err != nil {
		return &takerError{err}
	}
	return nil
}

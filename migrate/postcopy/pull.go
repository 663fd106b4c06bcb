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

// Taker is what runs the guest, and takes its memory page by page. Put leaves out what
// it has; End says that all else is zero.
type Taker interface {
	// Next waits for the next page that the guest wants. io.EOF: it has all.
	Next() (offset int64, err error)
	Has(offset int64) bool
	Put(offset int64, data []byte) error
	End() error
	Close() error
}

// Config is one guest's memory on its way.
type Config struct {
	Taker Taker
	Size  int64 // of the RAM, bytes
	// Dial opens a connection to who serves the memory. ErrGone: it is not there any more.
	Dial func(ctx context.Context) (*wire.Conn, error)
	// Patience is how long the guest may wait for a lost connection.
	Patience time.Duration
	Log      *slog.Logger
}

// Errors that end a pull before all of the memory is here. The guest has lost it.
var (
	ErrGone = errors.New("the other node does not have the guest's memory any more")
	errLost = errors.New("the other node, which has the rest of the guest's memory, cannot be reached")
)

const (
	// ahead is how many chunks are asked for before the first has come. What the guest
	// wants waits behind them on the link.
	ahead = 3
	// around is how much comes with a page that the guest wants.
	around = 16 * page
	// again is the wait before a connection is tried anew.
	again = 200 * time.Millisecond
)

// Pull is a guest's memory on its way. It goes on until all is here, it is lost, or
// Close.
type Pull struct {
	config Config
	cancel context.CancelCauseFunc
	all    sync.WaitGroup
	wanted chan int64
	begin  chan struct{}
	once   sync.Once
	done   chan struct{}

	mu    sync.Mutex
	zero  []uint64  // a bit a page that is known to be zero; none is sent unless it is wanted
	heard time.Time // when something came last
	came  int64     // bytes of the chunks that have come
	total int64
	over  bool // the outcome is known, and is err
	err   error
}

// Start serves the guest's wishes at once, and the rest from Begin on.
func Start(config Config) *Pull {
	ctx, cancel := context.WithCancelCause(context.Background())
	p := &Pull{
		config: config, cancel: cancel, wanted: make(chan int64, 1024), begin: make(chan struct{}), done: make(chan struct{}),
		zero: make([]uint64, (config.Size/page+63)/64),
	}
	context.AfterFunc(ctx, func() { config.Taker.Close() })
	p.all.Go(func() { p.end(p.listen(ctx)) }) // which hears when all is here
	p.all.Go(func() { p.fail(p.keep(ctx, p.serveWanted)) })
	p.all.Go(func() { p.fail(p.behind(ctx)) })
	go func() {
		p.all.Wait()
		close(p.done)
	}()
	return p
}

// Begin has the rest of the memory come too.
func (p *Pull) Begin() { p.once.Do(func() { close(p.begin) }) }

// Done is closed when it is over.
func (p *Pull) Done() <-chan struct{} { return p.done }

// Err is nil if all of the memory is here; after Done.
func (p *Pull) Err() error {
	<-p.done
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.err
}

// Close gives it up if it is not over. The guest stands still where it wants a page that
// is not here.
func (p *Pull) Close() {
	p.fail(context.Canceled)
	<-p.done
}

// Progress is how much of the memory has come, and how much there is, in bytes.
func (p *Pull) Progress() (came, total int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.came, p.total
}

// end settles the outcome, unless it is known.
func (p *Pull) end(err error) {
	p.mu.Lock()
	if !p.over {
		p.over, p.err = true, err
	}
	p.mu.Unlock()
	p.cancel(err)
}

// fail is end, if something is wrong.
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

// cameSince says whether something has come after a moment.
func (p *Pull) cameSince(moment time.Time) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.heard.After(moment)
}

// listen hands on what the guest wants.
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

// keep runs do on a connection, and on another one when that is lost.
func (p *Pull) keep(ctx context.Context, do func(context.Context, *wire.Conn) error) error {
	var failed time.Time // since when nothing works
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

// takerError is no fault of a connection.
type takerError struct{ error }

func (e *takerError) Unwrap() error { return e.error }

func (p *Pull) put(offset int64, data []byte) error {
	if err := p.config.Taker.Put(offset, data); err != nil {
		return &takerError{err}
	}
	return nil
}

package qmp

import (
	"fmt"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
)

// Client is a connection to a QEMU monitor. It is safe for concurrent use. It does not reconnect:
// after ErrClosed, call Close and Dial again.
type Client struct {
	conn     *net.UnixConn
	in       *decoder // used only by the reader goroutine
	log      *slog.Logger
	idPrefix string // prefix of this connection's command IDs

	slot chan struct{} // full while a command is outstanding
	out  chan packet   // commands for the writer goroutine
	done chan struct{} // closed when err is set
	quit chan struct{} // closed by Close

	mu          sync.Mutex
	err         error // why the connection ended
	lastID      uint64
	pending     map[string]*call
	subscribers map[*subscriber]struct{}
	predictions map[string]prediction // by the name of the preceding command
	ahead       sentAhead

	running   atomic.Bool // see IsKnownToRun
	jobEvents atomic.Uint64

	goroutines sync.WaitGroup
	closeOnce  sync.Once
}

// call is a command that was, or is about to be, sent.
type call struct {
	command   string
	reply     chan message // buffered, so the reader never blocks
	abandoned bool         // the caller stopped waiting; guarded by Client.mu
}

func newClient(conn *net.UnixConn, log *slog.Logger) *Client {
	return &Client{
		conn:        conn,
		in:          newDecoder(conn, maxMessage),
		log:         log,
		idPrefix:    newIDPrefix(),
		slot:        make(chan struct{}, 1),
		out:         make(chan packet),
		done:        make(chan struct{}),
		quit:        make(chan struct{}),
		pending:     make(map[string]*call),
		predictions: make(map[string]prediction),
		subscribers: make(map[*subscriber]struct{}),
	}
}

func (c *Client) start() {
	c.goroutines.Go(c.readLoop)
	c.goroutines.Go(c.writeLoop)
}

// Done returns a channel that is closed when the connection is lost or closed.
func (c *Client) Done() <-chan struct{} { return c.done }

// Err returns nil while the connection is open, and afterwards the reason, which wraps ErrClosed.
func (c *Client) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.err
}

// Close closes the connection and waits for the Client's goroutines. QEMU keeps running. Unread
// events are discarded, and pending calls fail with ErrClosed.
func (c *Client) Close() error {
	c.closeOnce.Do(func() { close(c.quit) })
	c.shutdown(fmt.Errorf("%w by this side", ErrClosed))
	c.goroutines.Wait()
	return nil
}

// shutdown closes the connection, records the first reason and wakes all waiters.
func (c *Client) shutdown(reason error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err != nil {
		return
	}
	c.err = reason
	close(c.done)
	_ = c.conn.Close()
	for s := range c.subscribers {
		s.finish()
	}
}

package qmp

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

var (
	// ErrClosed means that QEMU has exited or either side closed the connection.
	ErrClosed = errors.New("QMP connection closed")
	// ErrNotQMP means that the listener on the socket did not send a QMP greeting.
	ErrNotQMP = errors.New("not a QMP socket")
	// ErrProtocol means that QEMU sent invalid QMP. The connection is then closed, so the error
	// also wraps ErrClosed.
	ErrProtocol = errors.New("QMP protocol violated")
	// ErrNotSent means that QEMU never received the command. The error also wraps the cause.
	ErrNotSent = errors.New("not sent")
	// ErrEventsDropped means that the subscriber's queue overflowed and the awaited event may have
	// been lost.
	ErrEventsDropped = errors.New("QMP events were dropped")
)

// A subset of QEMU's error classes.
const (
	ClassGeneric         = "GenericError"
	ClassCommandNotFound = "CommandNotFound"
)

// Error is an error reply from QEMU.
type Error struct {
	Command     string
	Class       string // QEMU's error class, usually ClassGeneric
	Description string // QEMU's human-readable message
}

func (e *Error) Error() string {
	if e.Class == ClassGeneric || e.Class == "" {
		return fmt.Sprintf("QEMU refused %s: %s", e.Command, e.Description)
	}
	return fmt.Sprintf("QEMU refused %s: %s (%s)", e.Command, e.Description, e.Class)
}

// canceledError returns the error for a command whose context ended before the reply arrived.
func canceledError(ctx context.Context, command string, sent bool) error {
	if !sent {
		return fmt.Errorf("qmp: %s: %w, still queued behind another command: %w", command, ErrNotSent, ctx.Err())
	}
	return fmt.Errorf("qmp: %s: no reply in time, QEMU may still carry it out: %w", command, ctx.Err())
}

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

// maxStrayMessages limits how many messages for an earlier client are skipped while waiting for the
// greeting and for the first reply.
const maxStrayMessages = 1000

// Dial connects to the monitor at a unix socket and negotiates capabilities. ctx applies only to
// Dial itself. QEMU serves one client per socket, so while another client is connected, Dial waits
// for the greeting until ctx ends.
//
// Dial fails with os.ErrNotExist or syscall.ECONNREFUSED if nothing listens on the socket, and with
// ErrNotQMP if the listener does not speak QMP.
func Dial(ctx context.Context, socketPath string, log *slog.Logger) (*Client, error) {
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}
	var dialer net.Dialer
	conn, err := dialer.DialContext(ctx, "unix", socketPath)
	if err != nil {
		return nil, fmt.Errorf("qmp: connect to QEMU's monitor: %w", err)
	}
	c := newClient(conn.(*net.UnixConn), log)

	stop := context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })
	err = c.handshake()
	if !stop() {
		err = ctx.Err()
	}
	if err != nil {
		_ = conn.Close()
		return nil, handshakeError(socketPath, err)
	}
	c.start()
	return c, nil
}

func handshakeError(path string, err error) error {
	switch {
	case errors.Is(err, ErrNotQMP), errors.Is(err, ErrClosed):
	case errors.Is(err, ErrProtocol):
		err = fmt.Errorf("%w: %w", ErrNotQMP, err)
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		err = fmt.Errorf("%w before the greeting was over", ErrClosed)
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, os.ErrDeadlineExceeded):
		err = fmt.Errorf("no greeting in time; another client may be connected, or QEMU hangs: %w",
			context.DeadlineExceeded)
	}
	return fmt.Errorf("qmp: monitor %s: %w", path, err)
}

// handshake reads the greeting and sends qmp_capabilities.
func (c *Client) handshake() error {
	hello, err := c.expect(func(m *message) bool { return m.QMP != nil })
	if err != nil {
		return err
	}
	id := c.idPrefix + "0"
	request := `{"execute":"qmp_capabilities","id":"` + id + `"}`
	if hello.QMP.hasCapability("oob") {
		// Enable the oob capability although no command uses it. Without it, QEMU stops reading
		// while a command runs, and versions before 6.0 could hang if the client disconnected then.
		request = `{"execute":"qmp_capabilities","arguments":{"enable":["oob"]},"id":"` + id + `"}`
	}
	if _, err := io.WriteString(c.conn, request+"\n"); err != nil {
		return fmt.Errorf("%w while greeting: %w", ErrClosed, err)
	}
	reply, err := c.expect(func(m *message) bool { return m.isReply() && m.id() == id })
	if err != nil {
		return err
	}
	if reply.Error != nil {
		return &Error{"qmp_capabilities", reply.Error.Class, reply.Error.Desc}
	}
	return nil
}

// expect reads until the wanted message arrives. It skips events and replies left over from an
// earlier client.
func (c *Client) expect(wanted func(*message) bool) (message, error) {
	for range maxStrayMessages {
		m, err := c.in.next()
		if err != nil {
			return m, err
		}
		if wanted(&m) {
			return m, nil
		}
		if !m.isReply() && m.Event == "" {
			break
		}
	}
	return message{}, ErrNotQMP
}

// newIDPrefix returns a random prefix that makes command IDs unique across connections. QEMU sends
// the reply for a disconnected client to the next client.
func newIDPrefix() string {
	var b [6]byte
	_, _ = rand.Read(b[:]) // documented never to fail
	return fmt.Sprintf("%x-", b)
}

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
	"time"
)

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

package watchdog

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"time"
)

// requestTimeout limits one request to the daemon.
const requestTimeout = 2 * time.Second

// ErrGone means that the connection to the daemon is closed.
var ErrGone = errors.New("the watchdog daemon is gone")

// Client is an agent's connection to the watchdog daemon. It is not safe for concurrent use.
type Client struct {
	conn    *net.UnixConn
	replies chan State
	gone    chan struct{}
}

// Dial connects to the watchdog daemon at socket.
func Dial(ctx context.Context, socket string) (*Client, error) {
	var d net.Dialer
	conn, err := d.DialContext(ctx, "unixpacket", socket)
	if err != nil {
		return nil, fmt.Errorf("connect to the watchdog daemon: %w", err)
	}
	c := &Client{conn.(*net.UnixConn), make(chan State, 1), make(chan struct{})}
	go c.readLoop() // runs until Close or until the daemon exits
	return c, nil
}

func (c *Client) readLoop() {
	defer close(c.gone)
	buf := make([]byte, maxPacket)
	for {
		n, err := c.conn.Read(buf)
		var s State
		if err != nil || n == 0 || json.Unmarshal(buf[:n], &s) != nil {
			return
		}
		select {
		case c.replies <- s:
		default: // no request is waiting
		}
	}
}

// Gone returns a channel that is closed when the daemon exits or Close is called.
func (c *Client) Gone() <-chan struct{} { return c.gone }

// Watch asks the daemon to monitor the guard with the given configuration file. If the daemon
// cannot, the reply's Refused field gives the reason.
func (c *Client) Watch(ctx context.Context, config string) (State, error) {
	return c.exchange(ctx, request{Watch: config})
}

// SetLease tells the daemon the lease duration, which limits how long before a guest's deadline the
// daemon stops feeding the device.
func (c *Client) SetLease(ctx context.Context, lease time.Duration) (State, error) {
	return c.exchange(ctx, request{LeaseSeconds: lease.Seconds()})
}

// State returns the daemon's current state.
func (c *Client) State(ctx context.Context) (State, error) { return c.exchange(ctx, request{}) }

// exchange sends a request and waits for the reply. It closes the connection on a timeout, because
// a late reply would be mistaken for the reply to the next request.
func (c *Client) exchange(ctx context.Context, r request) (State, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	packet, err := json.Marshal(r)
	if err == nil {
		_, err = c.conn.Write(packet)
	}
	if err != nil {
		return State{}, errors.Join(fmt.Errorf("%w: %w", ErrGone, err), c.Close())
	}
	select {
	case s := <-c.replies:
		return s, nil
	case <-c.gone:
		return State{}, ErrGone
	case <-ctx.Done():
		_ = c.Close()
		return State{}, fmt.Errorf("the watchdog daemon does not respond: %w", ctx.Err())
	}
}

// Close disconnects and waits for the reader goroutine. The daemon exits on its own once it
// monitors no guests.
func (c *Client) Close() error {
	err := c.conn.Close()
	<-c.gone
	if errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}

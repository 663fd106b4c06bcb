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
	replies chan DaemonState
	gone    chan struct{}
}

// Dial connects to the watchdog daemon at socket.
func Dial(ctx context.Context, socket string) (*Client, error) {
	var d net.Dialer
	conn, err := d.DialContext(ctx, "unixpacket", socket)
	if err != nil {
		return nil, fmt.Errorf("connect to the watchdog daemon: %w", err)
	}
	c := &Client{conn.(*net.UnixConn), make(chan DaemonState, 1), make(chan struct{})}
	go c.readLoop() // runs until Close or until the daemon exits
	return c, nil
}

func (c *Client) readLoop() {
	defer close(c.gone)
	buf := make([]byte, maxPacket)
	for {
		n, err := c.conn.Read(buf)
		var s DaemonState
		if err != nil || n == 0 || json.Unmarshal(buf[:n], &s) != nil {
			return
		}
		select {
		case c.replies <- s:
		default: // no request is waiting
		}
	}
}

// Disconnected returns a channel that is closed when the daemon exits or Close is called.
func (c *Client) Disconnected() <-chan struct{} { return c.gone }

// WatchGuard asks the daemon to monitor the guard with the given configuration file. If the daemon
// cannot, the reply's Refused field gives the reason.
func (c *Client) WatchGuard(ctx context.Context, guardConfigPath string) (DaemonState, error) {
	return c.exchange(ctx, request{Watch: guardConfigPath})
}

// SetLeaseDuration tells the daemon the lease duration, so that it does not stop feeding the
// watchdog device before a healthy host has had time to renew a lease.
func (c *Client) SetLeaseDuration(ctx context.Context, lease time.Duration) (DaemonState, error) {
	return c.exchange(ctx, request{LeaseSeconds: lease.Seconds()})
}

// State returns the daemon's current state.
func (c *Client) State(ctx context.Context) (DaemonState, error) { return c.exchange(ctx, request{}) }

// exchange sends a request and waits for the reply. It closes the connection on a timeout, because
// a late reply would be mistaken for the reply to the next request.
func (c *Client) exchange(ctx context.Context, r request) (DaemonState, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	packet, err := json.Marshal(r)
	if err == nil {
		_, err = c.conn.Write(packet)
	}
	if err != nil {
		return DaemonState{}, errors.Join(fmt.Errorf("%w: %w", ErrGone, err), c.Close())
	}
	select {
	case s := <-c.replies:
		return s, nil
	case <-c.gone:
		return DaemonState{}, ErrGone
	case <-ctx.Done():
		_ = c.Close()
		return DaemonState{}, fmt.Errorf("the watchdog daemon does not respond: %w", ctx.Err())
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

// request is a JSON packet from an agent. Fields may be added but never changed.
type request struct {
	// Watch is the configuration file of a guard to monitor. If it is empty, the daemon only
	// returns its state.
	Watch string `json:"watch,omitempty"`
	// LeaseSeconds is the lease duration. Zero leaves it unchanged.
	LeaseSeconds float64 `json:"lease_seconds,omitempty"`
}

// DaemonState is the daemon's reply to every request.
type DaemonState struct {
	Device         string  `json:"device"`
	Armed          bool    `json:"armed"`
	Guests         int     `json:"guests"`          // number of monitored guests
	TimeoutSeconds float64 `json:"timeout_seconds"` // the device's timeout; 0 unless armed
	LateSeconds    float64 `json:"late_seconds"`    // by how much a watchdog reset would miss the earliest start of a failover; 0 if it is in time
	NoWayOut       bool    `json:"no_way_out"`      // the device cannot be disarmed
	Feeds          uint64  `json:"feeds"`
	Failure        string  `json:"failure,omitempty"` // last device error
	Refused        string  `json:"refused,omitempty"` // why the requested guard is not monitored
	// ShortestLeaseSeconds is the shortest lease with which the device resets the host before a
	// failover can begin, or 0 if the device was never opened.
	ShortestLeaseSeconds float64 `json:"shortest_lease_seconds,omitempty"`
}

// maxPacket limits the packet size in both directions.
const maxPacket = 8 << 10

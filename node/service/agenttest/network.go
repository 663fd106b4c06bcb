package agenttest

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"vmctl/node/transport"
)

// network carries streams between processes, without delay or a limit. Like TCP, it delivers data once a cut link is back, and
// resets a connection when data reaches a host that has lost it. The site's lock guards all fields.
type network struct {
	listeners map[string]*listener // by address or path
	cutLinks  map[[2]*machine]bool
	subnets   []string // see Site.SetSubnets
	conns     map[*conn]bool
	changed   chan struct{} // closed and replaced when a link or a host comes back
	lastPort  int
}

func newNetwork() network {
	return network{
		listeners: map[string]*listener{}, cutLinks: map[[2]*machine]bool{}, conns: map[*conn]bool{}, changed: make(chan struct{}),
		subnets: []string{""},
	}
}

func (n *network) isConnected(from, to *machine) bool {
	return from.hasPower && to.hasPower && !n.cutLinks[[2]*machine{from, to}]
}

// SetSubnets gives all hosts an address in each of these subnets, and in no other. Host a is "a" in the subnet "", which a site
// begins with, and "a.new" in the subnet "new". A witness listens on all of its addresses.
func (s *Site) SetSubnets(subnets ...string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.note("the subnets are %q", subnets)
	s.network.subnets = subnets
	s.network.onRepair()
}

func (n *network) onRepair() {
	for c := range n.conns {
		c.transmit()
	}
	close(n.changed)
	n.changed = make(chan struct{})
}

// closeAll closes the sockets of a process. Without power, its host cannot tell the other ends.
func (n *network) closeAll(p *process) {
	for _, l := range n.listeners {
		if l.addr.process == p {
			l.close()
		}
	}
	for c := range n.conns {
		if c.local.process == p {
			c.close()
		}
	}
}

// address is an end of a connection.
type address struct {
	text    string
	process *process
}

func (a address) Network() string { return "simulated" }

func (a address) String() string { return a.text }

// sockets implements transport.Network for a process.
type sockets struct {
	*process
	areLocal bool // they are Unix sockets
}

func (s sockets) Listen(addr string) (net.Listener, error) {
	s.site.mu.Lock()
	defer s.site.mu.Unlock()
	switch {
	case s.isDead:
		return nil, errDead
	case s.site.network.listeners[addr] != nil:
		return nil, syscall.EADDRINUSE
	}

	l := &listener{addr: address{addr, s.process}, backlog: make(chan *conn, backlogSize)}
	s.site.network.listeners[addr] = l
	return l, nil
}

func (s sockets) Dial(ctx context.Context, addr string) (net.Conn, error) {
	for {
		c, changed, err := s.connect(addr)
		if err != nil {
			return nil, &net.OpError{Op: "dial", Net: "simulated", Addr: address{text: addr}, Err: err}
		}
		if c != nil {
			return c, nil
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// connect returns neither a connection nor an error if the other host does not answer.
func (s sockets) connect(addr string) (_ *conn, changed <-chan struct{}, _ error) {
	s.site.mu.Lock()
	defer s.site.mu.Unlock()
	n := &s.site.network
	if s.isDead {
		return nil, nil, errDead
	}

	var subnet string
	if !s.areLocal {
		name, _, _ := net.SplitHostPort(addr)
		name, subnet, _ = strings.Cut(name, ".")
		target := s.site.machines[name]
		if target == nil {
			return nil, nil, syscall.EHOSTUNREACH
		}
		if !n.isConnected(s.machine, target) || !slices.Contains(n.subnets, subnet) {
			return nil, n.changed, nil
		}
		if strings.HasSuffix(addr, ":"+transport.WitnessPort) {
			addr = target.witnessAddr()
		}
	}
	l := n.listeners[addr]
	if l == nil || len(l.backlog) == backlogSize {
		return nil, nil, syscall.ECONNREFUSED
	}

	n.lastPort++
	own := address{fmt.Sprint(s.machine.name, ":", n.lastPort), s.process}
	client := &conn{local: own, remote: l.addr, isLocal: s.areLocal, subnet: subnet, wake: make(chan struct{}, 1)}
	server := &conn{local: l.addr, remote: own, isLocal: s.areLocal, subnet: subnet, wake: make(chan struct{}, 1), other: client}
	client.other = server
	n.conns[client] = true
	n.conns[server] = true
	l.backlog <- server
	return client, nil, nil
}

const backlogSize = 128

type listener struct {
	addr    address
	backlog chan *conn
}

func (l *listener) Addr() net.Addr { return l.addr }

func (l *listener) Accept() (net.Conn, error) {
	c, isOpen := <-l.backlog
	if !isOpen {
		return nil, net.ErrClosed
	}
	return c, nil
}

func (l *listener) Close() error {
	l.addr.process.site.mu.Lock()
	defer l.addr.process.site.mu.Unlock()
	l.close()
	return nil
}

func (l *listener) close() {
	listeners := l.addr.process.site.network.listeners
	if listeners[l.addr.text] != l {
		return
	}

	delete(listeners, l.addr.text)
	close(l.backlog)
	for c := range l.backlog {
		c.close()
	}
}

// conn is one end of a stream.
type conn struct {
	local, remote address
	isLocal       bool
	subnet        string
	other         *conn
	wake          chan struct{} // for the reader; capacity 1

	unsent       []byte // waits for the link
	received     []byte
	endOfStream  error // follows the received data
	isClosed     bool
	isForgotten  bool // it was open when its host lost power
	readDeadline time.Time

	willStall, isStalled bool // see Site.Stall
}

func (c *conn) site() *Site { return c.local.process.site }

func (c *conn) wakeReader() {
	select {
	case c.wake <- struct{}{}:
	default:
	}
}

// transmit passes the unsent data and the end of the stream on, if the link allows.
func (c *conn) transmit() {
	n := &c.site().network
	isPending := len(c.unsent) > 0 || c.isClosed
	hasLink := n.isConnected(c.local.process.machine, c.remote.process.machine) && slices.Contains(n.subnets, c.subnet)
	if !isPending || (!c.isLocal && !hasLink) {
		return
	}

	if c.other.isForgotten {
		c.endOfStream = syscall.ECONNRESET
		c.wakeReader()
	}
	if !c.other.isClosed {
		c.other.received = append(c.other.received, c.unsent...)
	}
	c.unsent = c.unsent[:0]
	if c.isClosed {
		c.other.endOfStream = io.EOF
		delete(n.conns, c)
	}
	c.other.wakeReader()
}

func (c *conn) Write(data []byte) (int, error) {
	c.site().mu.Lock()
	defer c.site().mu.Unlock()
	switch {
	case c.isClosed:
		return 0, net.ErrClosed
	case c.endOfStream != nil:
		return 0, syscall.EPIPE
	case c.isStalled:
		return len(data), nil
	}

	c.unsent = append(c.unsent, data...)
	c.transmit()
	return len(data), nil
}

func (c *conn) Read(buffer []byte) (int, error) {
	for {
		n, deadline, err := c.take(buffer)
		if n > 0 || err != nil || len(buffer) == 0 {
			return n, err
		}

		if deadline.IsZero() {
			<-c.wake
			continue
		}
		timer := time.NewTimer(time.Until(deadline))
		select {
		case <-c.wake:
		case <-timer.C:
		}
		timer.Stop()
	}
}

func (c *conn) take(buffer []byte) (n int, deadline time.Time, _ error) {
	c.site().mu.Lock()
	defer c.site().mu.Unlock()
	switch {
	case c.isClosed:
		return 0, deadline, net.ErrClosed
	case !c.readDeadline.IsZero() && !time.Now().Before(c.readDeadline):
		return 0, deadline, os.ErrDeadlineExceeded
	case len(c.received) == 0:
		return 0, c.readDeadline, c.endOfStream
	}

	n = copy(buffer, c.received)
	c.received = c.received[n:]
	return n, deadline, nil
}

func (c *conn) Close() error {
	c.site().mu.Lock()
	defer c.site().mu.Unlock()
	c.close()
	return nil
}

func (c *conn) close() {
	c.wakeReader()
	if !c.local.process.machine.hasPower && !c.isLocal {
		c.isClosed = true
		c.isForgotten = true
		delete(c.site().network.conns, c)
		return
	}

	if !c.isClosed {
		c.isClosed = true
		c.transmit()
	}
}

func (c *conn) SetReadDeadline(deadline time.Time) error {
	c.site().mu.Lock()
	defer c.site().mu.Unlock()
	c.readDeadline = deadline
	c.wakeReader()
	return nil
}

func (c *conn) SetDeadline(deadline time.Time) error { return c.SetReadDeadline(deadline) }

// SetWriteDeadline does nothing, because a write never waits.
func (c *conn) SetWriteDeadline(time.Time) error { return nil }

func (c *conn) LocalAddr() net.Addr { return c.local }

func (c *conn) RemoteAddr() net.Addr { return c.remote }

package throttle

import (
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"
	"golang.org/x/time/rate"
)

// ConnLimiter limits the number of connections, in total and per source. A source is one client: an
// IP address or a local process. When a limit is reached, a new connection evicts (closes) the
// least recently used connection of its own source, or else of the source with the most
// connections. Refusing new connections instead would let idle ones lock everybody out.
type ConnLimiter struct {
	Limit ConcurrencyLimit
	// HandshakesPerSecond limits the rate of TLS handshakes of one client. The limit for all clients
	// together is twice that.
	HandshakesPerSecond   int
	InboundBytesPerSecond int // limits how fast one client's data is read; 0 is unlimited

	mu         sync.Mutex
	sources    map[string]*source
	total      int
	uses       uint64
	handshakes *rate.Limiter
}

type source struct {
	entries             map[*TrackedConn]struct{}
	weight              int
	handshakes, inbound *rate.Limiter
}

// TrackedConn is a connection in a ConnLimiter.
type TrackedConn struct {
	uploads atomic.Int32 // requests in progress that lift the inbound rate limit

	limiter *ConnLimiter
	name    string
	source  *source
	conn    net.Conn
	ctx     context.Context // cancelled when the entry is removed
	cancel  context.CancelFunc

	// limiter.mu guards the remaining fields.
	used     uint64
	requests int // concurrent HTTP/2 requests each count as a connection
	pins     int
}

func (e *TrackedConn) weight() int { return max(1, e.requests) }

// connClientKey returns the key by which the client of a connection is limited: its IPv4 address,
// IPv6 /64 or local process.
func connClientKey(conn net.Conn) string {
	if local, ok := conn.(*net.UnixConn); ok {
		return RateLimitKeyOfProcess(peerPID(local))
	}
	addr, ok := conn.RemoteAddr().(*net.TCPAddr)
	switch {
	case !ok:
		return conn.RemoteAddr().String()
	case addr.IP.To4() != nil:
		return addr.IP.String()
	}
	return addr.IP.Mask(net.CIDRMask(64, 128)).String() + "/64"
}

// RateLimitKeyOfProcess returns the key by which a local process is limited when it connects to a
// unix socket.
func RateLimitKeyOfProcess(pid int) string { return fmt.Sprint("process ", pid) }

// peerPID returns the client's PID, or 0 if it is unknown, as for a process in another PID
// namespace.
func peerPID(conn *net.UnixConn) (pid int) {
	if raw, err := conn.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) {
			if peer, err := unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED); err == nil {
				pid = int(peer.Pid)
			}
		})
	}
	return pid
}

func perSecond(n, burst int) *rate.Limiter {
	if n == 0 {
		return rate.NewLimiter(rate.Inf, 0)
	}
	return rate.NewLimiter(rate.Limit(n), max(1, burst))
}

// Track starts counting a connection, and closes others if necessary. If all the others
// are protected from eviction, it closes the new connection instead and returns nil.
func (t *ConnLimiter) Track(conn net.Conn) *TrackedConn {
	e := &TrackedConn{limiter: t, name: connClientKey(conn), conn: conn}
	e.ctx, e.cancel = context.WithCancel(context.Background())
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.sources == nil {
		t.sources, t.handshakes = map[string]*source{}, perSecond(2*t.HandshakesPerSecond, 2*t.HandshakesPerSecond/5)
	}
	if e.source = t.sources[e.name]; e.source == nil {
		e.source = &source{
			entries:    map[*TrackedConn]struct{}{},
			handshakes: perSecond(t.HandshakesPerSecond, t.HandshakesPerSecond/5),
			inbound:    perSecond(t.InboundBytesPerSecond, 2*t.InboundBytesPerSecond),
		}
		t.sources[e.name] = e.source
	}
	e.source.entries[e] = struct{}{}
	if !t.grow(e, 1) {
		t.evict(e)
		return nil
	}
	return e
}

// grow adds weight to the number of connections that e counts as; each concurrent HTTP/2 request
// counts as one. It closes other connections to stay within the limits, and reports whether that
// succeeded.
func (t *ConnLimiter) grow(e *TrackedConn, weight int) bool {
	t.uses++
	e.used = t.uses
	e.source.weight += weight
	t.total += weight
	for weight > 0 && (e.source.weight > t.Limit.PerClient || t.total > t.Limit.Total) {
		victim := t.victim(e)
		if victim == nil {
			return false
		}
		t.evict(victim)
	}
	return true
}

// victim returns the connection to close in favour of e, or nil if there is none.
func (t *ConnLimiter) victim(e *TrackedConn) (victim *TrackedConn) {
	for _, s := range t.sources {
		if s != e.source && (e.source.weight > t.Limit.PerClient || s.weight < e.source.weight) {
			continue
		}
		for other := range s.entries {
			if other == e || other.pins > 0 {
				continue
			}
			if victim == nil || s.weight > victim.source.weight || s.weight == victim.source.weight && other.used < victim.used {
				victim = other
			}
		}
	}
	return victim
}

func (t *ConnLimiter) evict(e *TrackedConn) {
	t.remove(e)
	_ = e.conn.Close() // the connection's user gets an I/O error
}

func (t *ConnLimiter) remove(e *TrackedConn) {
	if e.ctx.Err() != nil {
		return
	}
	e.cancel()
	e.source.weight -= e.weight()
	t.total -= e.weight()
	if delete(e.source.entries, e); len(e.source.entries) == 0 {
		delete(t.sources, e.name)
	}
}

// Untrack stops counting the connection, without closing it. It is idempotent.
func (e *TrackedConn) Untrack() {
	e.limiter.mu.Lock()
	defer e.limiter.mu.Unlock()
	e.limiter.remove(e)
}

// WaitUntilHandshakeAllowed waits until the rate limits allow the connection to begin a TLS
// handshake.
func (e *TrackedConn) WaitUntilHandshakeAllowed() error {
	if err := e.source.handshakes.Wait(e.ctx); err != nil {
		return err
	}
	return e.limiter.handshakes.Wait(e.ctx)
}

// addRequests adjusts the number of requests on the connection, and reports whether they fit within
// the limits.
func (e *TrackedConn) addRequests(requests int) bool {
	e.limiter.mu.Lock()
	defer e.limiter.mu.Unlock()
	before := e.weight()
	e.requests += requests
	return e.ctx.Err() == nil && e.limiter.grow(e, e.weight()-before)
}

func (e *TrackedConn) pin(pins int) {
	e.limiter.mu.Lock()
	defer e.limiter.mu.Unlock()
	e.pins += pins
}

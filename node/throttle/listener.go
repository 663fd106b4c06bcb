package throttle

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"sync/atomic"
	"time"
)

// LimitServer applies the connection limits to an HTTP server, whose Handler must already be set.
// It returns a wrapped listener, which the server must use. The server's existing ConnContext hook
// still receives the unwrapped connections.
func (t *ConnLimiter) LimitServer(server *http.Server, listener net.Listener) net.Listener {
	next, annotate := server.Handler, server.ConnContext
	server.ConnContext = func(ctx context.Context, accepted net.Conn) context.Context {
		if secure, ok := accepted.(*tls.Conn); ok {
			accepted = secure.NetConn()
		}
		c := accepted.(*conn)
		if annotate != nil {
			ctx = annotate(ctx, c.Conn)
		}
		return context.WithValue(ctx, entryKey{}, c.entry)
	}
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		e := entryOf(r.Context())
		defer e.addRequests(-1)
		if !e.addRequests(1) {
			abort(w) // even writing a refusal could block on a client that does not read
			return
		}
		next.ServeHTTP(w, r)
	})
	if server.TLSConfig != nil {
		signing := &fairSemaphore{Active: ConcurrencyLimit{1, 1}, Queued: t.Limit, Timeout: 10 * time.Second}
		server.TLSConfig.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
			return nil, hello.Conn.(*conn).beginHandshake(signing)
		}
	}
	return &limitedListener{Listener: listener, limiter: t}
}

type entryKey struct{}

func entryOf(ctx context.Context) *TrackedConn {
	e, _ := ctx.Value(entryKey{}).(*TrackedConn)
	return e
}

// RateLimitKeyOfRequest returns the key by which the client of a request is limited: its IPv4
// address, IPv6 /64 or local process. It returns "" if the request's server has no connection
// limits.
func RateLimitKeyOfRequest(ctx context.Context) string {
	if e := entryOf(ctx); e != nil {
		return e.name
	}
	return ""
}

// PreventConnEviction keeps the connection of a request from being closed in favour of new
// connections, until unpin is called.
func PreventConnEviction(ctx context.Context) (unpin func()) {
	e := entryOf(ctx)
	if e == nil {
		return func() {}
	}
	e.pin(1)
	return func() { e.pin(-1) }
}

type limitedListener struct {
	net.Listener
	limiter *ConnLimiter
}

func (g *limitedListener) Accept() (net.Conn, error) {
	for {
		raw, err := g.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if e := g.limiter.Track(raw); e != nil {
			return &conn{Conn: raw, entry: e}, nil
		}
	}
}

type conn struct {
	net.Conn
	entry        *TrackedConn
	endHandshake atomic.Pointer[func()] // releases the handshake slot taken by beginHandshake
}

// beginHandshake waits until no other TLS handshake is being computed, and blocks other handshakes
// until the server first writes to this connection. Without this, hundreds of parallel handshakes
// could fill Go's run queue and delay a lease renewal.
func (c *conn) beginHandshake(signing *fairSemaphore) error {
	if err := c.entry.WaitUntilHandshakeAllowed(); err != nil {
		return err
	}
	leave, err := signing.Enter(c.entry.ctx, c.entry.name)
	if err != nil {
		return err
	}
	c.endHandshake.Store(&leave)
	context.AfterFunc(c.entry.ctx, leave)
	return nil
}

func (c *conn) Write(p []byte) (int, error) {
	if leave := c.endHandshake.Swap(nil); leave != nil {
		(*leave)()
	}
	return c.Conn.Write(p)
}

// Read limits the rate at which bytes are read from one client, which bounds the work spent on data
// that never becomes a request.
func (c *conn) Read(p []byte) (int, error) {
	limit := c.entry.limiter.InboundBytesPerSecond
	if limit == 0 || c.entry.uploads.Load() > 0 {
		return c.Conn.Read(p)
	}
	n, err := c.Conn.Read(p[:min(len(p), limit, 4<<10)])
	if n > 0 && c.entry.source.inbound.WaitN(c.entry.ctx, n) != nil {
		return 0, net.ErrClosed
	}
	return n, err
}

func (c *conn) Close() error {
	c.entry.Untrack()
	return c.Conn.Close()
}

// CloseWrite lets net/http deliver a refusal to a client that is still sending.
func (c *conn) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}

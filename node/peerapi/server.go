package peerapi

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/api"
)

// fromPeer marks the context of a request that another agent makes for itself.
type fromPeer struct{}

// IsFromPeer reports whether another agent makes a request for itself. It is answered without asking further nodes.
func IsFromPeer(ctx context.Context) bool { return ctx.Value(fromPeer{}) != nil }

// ServeAPI serves the API requests that arrive on one connection from another node.
func ServeAPI(ctx context.Context, conn *wire.Conn, handler http.Handler, log *slog.Logger) {
	Serve(ctx, conn, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get(api.NodeHeader) == "" { // a user who addresses this node gets its full view
			r = r.WithContext(context.WithValue(r.Context(), fromPeer{}, true))
		}
		handler.ServeHTTP(w, r)
	}), log)
}

// Serve serves HTTP on one connection from another node, until it is closed or ctx is done.
func Serve(ctx context.Context, conn *wire.Conn, handler http.Handler, log *slog.Logger) {
	raw := conn.UnframedConn()
	listener := &singleConnListener{conn: raw, done: make(chan struct{}), addr: raw.LocalAddr()}
	server := &http.Server{
		Handler:           handler,
		ReadHeaderTimeout: 10 * time.Second,
		BaseContext:       func(net.Listener) context.Context { return ctx },
		ConnState: func(_ net.Conn, state http.ConnState) {
			if state == http.StateClosed {
				listener.Close()
			}
		},
	}
	stop := context.AfterFunc(ctx, func() { server.Close() })
	defer stop()
	if err := server.Serve(listener); err != nil && !errors.Is(err, net.ErrClosed) {
		log.Debug("stopped serving a peer connection", "error", err)
	}
	_ = server.Close()
}

// singleConnListener is a net.Listener that yields one connection. Further calls to Accept block
// until the connection is closed, so the server also waits for a hijacked connection such as a
// console.
type singleConnListener struct {
	conn       net.Conn
	addr       net.Addr
	acceptOnce sync.Once
	closeOnce  sync.Once
	done       chan struct{}
}

func (l *singleConnListener) Accept() (net.Conn, error) {
	var conn net.Conn
	l.acceptOnce.Do(func() { conn = &closeNotifyConn{Conn: l.conn, onClose: l.Close} })
	if conn != nil {
		return conn, nil
	}
	<-l.done
	return nil, net.ErrClosed
}

func (l *singleConnListener) Close() error {
	l.closeOnce.Do(func() { close(l.done) })
	return nil
}

func (l *singleConnListener) Addr() net.Addr { return l.addr }

type closeNotifyConn struct {
	net.Conn
	onClose func() error
}

func (c *closeNotifyConn) Close() error {
	defer c.onClose()
	return c.Conn.Close()
}

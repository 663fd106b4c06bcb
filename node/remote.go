package node

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/service"
	"vmctl/node/state"
)

// purposeAPI identifies connections on which an agent forwards API requests to its peer.
const purposeAPI = "api"

// ownerWaitTimeout limits how long a request waits for its guest's owner to become known.
const ownerWaitTimeout = 2 * time.Second

// Route implements api.GuestRequestRouter. It returns a transport to the peer if the peer owns the named guest,
// or nil if this node should handle the request.
func (n *Node) Route(guestName string) (toOwner http.RoundTripper, _ error) {
	g, err := n.guests.Lookup(guestName)
	if err != nil {
		return nil, nil // the local handler reports "not found"
	}
	// A guest's record may arrive shortly before the heartbeat that names its owner.
	wait, cancel := context.WithTimeout(context.Background(), ownerWaitTimeout)
	defer cancel()
	owner := ""
	_ = g.Await(wait, func(s *state.State) bool { owner = string(s.Owner()); return owner != "" })
	if owner == n.config.Name || owner == "" || n.members.IsExpelled(owner) {
		return nil, nil
	}
	if !n.core.IsReachable(owner) {
		return nil, api.Errorf(api.Unreachable, "%s belongs to node %s, and that node does not answer", guestName, owner).
			WithHint("See `vmctl ha why %s`.", guestName)
	}
	return n.peerTransport(owner), nil
}

// PeerNames implements api.PeerRouter.
func (n *Node) PeerNames() []string { return n.members.Peers() }

// RouteToNode implements api.PeerRouter.
func (n *Node) RouteToNode(name string) (http.RoundTripper, error) {
	if !slices.Contains(n.PeerNames(), name) {
		return nil, api.Errorf(api.NotFound, "no node is named %.70q", name).WithHint("`vmctl cluster status` lists them.")
	}
	if !n.core.IsReachable(name) {
		return nil, api.Errorf(api.Unreachable, "node %s does not answer", name)
	}
	return n.peerTransport(name), nil
}

// peerTransport returns an HTTP transport to the named node's agent.
func (n *Node) peerTransport(node string) http.RoundTripper {
	return &http.Transport{DisableKeepAlives: true, DialContext: peerDialer(n.members, node, purposeAPI)}
}

// peerDialer returns a DialContext function for http.Transport that connects to the named node.
// purpose selects the service on that node, such as the API or the snapshot store.
func peerDialer(members *cluster.Members, node, purpose string) func(ctx context.Context, _, _ string) (net.Conn, error) {
	return func(ctx context.Context, _, _ string) (net.Conn, error) {
		dial := members.Dial
		if purpose == purposeSnapshots {
			dial = members.DialBulk
		}
		conn, err := dial(ctx, node, purpose, "", wire.Options{})
		if err != nil {
			return nil, err
		}
		return conn.UnframedConn(), nil
	}
}

// serveAPI serves the API requests that the peer forwards on one connection.
func (n *Node) serveAPI(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	handler := n.trail.AuditForwardedCalls(hello.Node, n.backend().Handler())
	serveHTTP(ctx, conn, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get(api.NodeHeader) == "" { // a user who addresses this node gets its full view
			r = r.WithContext(service.MarkRequestFromPeer(r.Context()))
		}
		handler.ServeHTTP(w, r)
	}), n.log)
}

func serveHTTP(ctx context.Context, conn *wire.Conn, handler http.Handler, log *slog.Logger) {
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

// peerIdleTimeout is how long an idle connection to the peer's agent is kept for reuse. Callers
// that wait for a guest poll frequently, and each new connection costs both hosts milliseconds.
const peerIdleTimeout = time.Second

// peerClient returns an API client for the named node's agent.
func (n *Node) peerClient(node string) *api.Client {
	return api.NewRemoteClient(node, &http.Transport{IdleConnTimeout: peerIdleTimeout, DialContext: peerDialer(n.members, node, purposeAPI)})
}

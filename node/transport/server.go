package transport

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"vmctl/ha/wire"
	"vmctl/node/protocol"
	"vmctl/node/throttle"
	"vmctl/vm/wait"
)

// handshakeTimeout limits the TLS handshake and hello of an incoming connection. maxHandshakes
// limits the number of unauthenticated connections, and maxPerHost the number from one address. A
// connection beyond these limits evicts the oldest, so that an attacker can neither exhaust the
// agent nor lock out other nodes.
const (
	handshakeTimeout        = 5 * time.Second
	maxHandshakes           = 256
	maxPerHost              = 64
	handshakeRate           = 300      // TLS handshakes per second from one address
	maxUnauthenticatedFrame = 16 << 10 // bytes
)

// ConnHandler serves one connection. The server closes the connection when the handler returns or ctx
// is done.
type ConnHandler func(ctx context.Context, conn *wire.Conn, hello wire.Hello)

// ConnAuthorizer authenticates and authorizes incoming connections.
type ConnAuthorizer interface {
	// Certificate returns the server's certificate, or an error if it has none yet. cluster is the ID that the client has
	// given as the server's name, or "".
	Certificate(cluster string) (*tls.Certificate, error)
	// Authorize returns an error to reject a connection. chain is the client's certificate chain, or
	// empty if it sent none. TLS has only proved that the client holds the key, so this method must
	// verify the chain.
	Authorize(hello wire.Hello, chain []*x509.Certificate) error
}

// Server accepts TLS connections. Each client names the purpose of its connection, such as leases
// or replication, and the Server passes the connection to the handler for that purpose.
type Server struct {
	Self       string // name announced to clients
	Authorizer ConnAuthorizer
	Gate       Gate            // may be nil
	Links      *throttle.Links // may be nil
	Network    Network         // nil means TCP
	Handlers   map[string]ConnHandler
	Options    wire.Options // applied after the handshake
	LowMemory  bool         // omits a 64 KiB buffer per connection that speeds up bulk data
	Log        *slog.Logger
}

// Serve accepts connections until ctx is done. It then closes all connections and waits for the
// handlers to return.
func (s *Server) Serve(ctx context.Context, listener net.Listener) error {
	var handlers sync.WaitGroup
	defer handlers.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(ctx, func() { listener.Close() })
	unauthenticated := &throttle.ConnLimiter{Limit: throttle.ConcurrencyLimit{PerClient: maxPerHost, Total: maxHandshakes}, HandshakesPerSecond: handshakeRate}
	logLimiter := rate.NewLimiter(1, 64) // unauthenticated clients must not flood the log
	for {
		raw, err := listener.Accept()
		if err != nil {
			if ctx.Err() != nil {
				return nil
			}
			var temporary net.Error
			if errors.As(err, &temporary) && !errors.Is(err, net.ErrClosed) {
				s.Log.Warn("cannot accept a connection; trying again", "error", err)
				if !wait.Sleep(ctx, 100*time.Millisecond) {
					return nil
				}
				continue
			}
			return fmt.Errorf("accept connections on %s: %w", listener.Addr(), err)
		}
		if entry := unauthenticated.Track(raw); entry != nil {
			handlers.Go(func() { s.serve(ctx, raw, entry, logLimiter) })
		}
	}
}

func (s *Server) serve(ctx context.Context, raw net.Conn, entry *throttle.TrackedConn, logLimiter *rate.Limiter) {
	defer entry.Untrack()
	defer raw.Close()
	stop := context.AfterFunc(ctx, func() { raw.Close() })
	defer stop()
	release := func() bool { return true }
	defer func() { release() }()
	conn, hello, err := s.handshake(ctx, raw, entry, func(current context.Context, hello wire.Hello) {
		release = context.AfterFunc(current, func() {
			if hello.Guest != "" && errors.Is(context.Cause(current), ErrShutOut) {
				wait.Sleep(ctx, streamGrace)
			}
			raw.Close()
		})
	})
	if err != nil {
		if logLimiter.Allow() {
			s.Log.Info("connection refused", "from", raw.RemoteAddr().String(), "node", hello.Node, "purpose", hello.Purpose, "error", err)
		}
		return
	}
	if isAuthenticated(hello) {
		entry.Untrack()
		conn.LimitReceivedFrameSize(0)
		prioritize(s.Links, conn, hello.Purpose)
	}
	s.Handlers[hello.Purpose](ctx, conn, hello)
}

func isAuthenticated(hello wire.Hello) bool {
	return hello.Purpose != PurposeJoin && hello.Purpose != PurposeEnrol
}

// handshake calls onAdmitted with the result of the Gate.
func (s *Server) handshake(
	ctx context.Context, raw net.Conn, entry *throttle.TrackedConn, onAdmitted func(context.Context, wire.Hello),
) (*wire.Conn, wire.Hello, error) {
	began := time.Now()
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	if !s.LowMemory {
		raw = wire.NewCoalescingConn(raw)
	}
	tlsConn, chain, err := cmp.Or[Network](s.Network, TCP{}).SecureServer(ctx, raw, &tls.Config{
		MinVersion: tls.VersionTLS13,
		GetCertificate: func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
			return s.Authorizer.Certificate(hello.ServerName)
		},
		ClientAuth:             tls.RequestClientCert, // the certificate is verified after the handshake, regardless of the current time
		SessionTicketsDisabled: true,
		GetConfigForClient:     func(*tls.ClientHelloInfo) (*tls.Config, error) { return nil, entry.WaitUntilHandshakeAllowed() },
	})
	if err != nil {
		return nil, wire.Hello{}, fmt.Errorf("TLS: %w", err)
	}
	conn := wire.NewConn(tlsConn, wire.Options{
		MaxFrame: s.Options.MaxFrame, ReadBufferSize: s.Options.ReadBufferSize, ReadTimeout: handshakeTimeout, WriteTimeout: handshakeTimeout,
	})
	conn.LimitReceivedFrameSize(maxUnauthenticatedFrame)
	welcome, installation := wire.HelloReply{Node: s.Self, Protocol: int(protocol.Current)}, uint64(0)
	if s.Gate != nil {
		welcome.Lineage = s.Gate.Lineage(Remote{})
	}
	if len(chain) > 0 {
		installation = installationOf(chain[0])
	}
	hello, err := wire.ServerHandshake(conn, welcome, func(h wire.Hello) error {
		if h.Installation = installation; s.Handlers[h.Purpose] == nil {
			return fmt.Errorf("this program does not serve connections for %q", h.Purpose)
		}
		if err := s.Authorizer.Authorize(h, chain); err != nil || s.Gate == nil || !isAuthenticated(h) {
			return err
		}
		remote := remoteOf(h.Cluster, h.Node, chain[0], began)
		remote.Lineage = h.Lineage
		remote.Protocol = protocol.OfHandshake(protocol.Number(h.Protocol), h.Lineage != nil)
		current, progress, err := s.Gate.Admit(remote)
		if conn.Progress = progress; err == nil {
			onAdmitted(current, h)
		}
		return err
	})
	hello.Installation = installation
	if err != nil {
		return nil, hello, err
	}
	conn.SetTimeouts(s.Options.ReadTimeout, s.Options.WriteTimeout)
	return conn, hello, nil
}

package transport

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"net"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// Sockets opens streams.
type Sockets interface {
	Dial(ctx context.Context, addr string) (net.Conn, error)
	Listen(addr string) (net.Listener, error)
}

// Network carries the connections between nodes and to witnesses. The program has only TCP; tests simulate another one.
type Network interface {
	Sockets
	// SecureClient and SecureServer make the TLS handshake on a stream, which the caller closes after an error. SecureServer also
	// returns the client's certificates, of which it has only proved that the client holds the key.
	SecureClient(ctx context.Context, raw net.Conn, config *tls.Config) (net.Conn, error)
	SecureServer(ctx context.Context, raw net.Conn, config *tls.Config) (net.Conn, []*x509.Certificate, error)
}

// TCP is the Network of this host.
type TCP struct{}

// Dial connects to a node or a witness.
func (TCP) Dial(ctx context.Context, addr string) (net.Conn, error) {
	dialer := &net.Dialer{KeepAlive: 5 * time.Second}
	return dialer.DialContext(ctx, "tcp", addr)
}

// Listen opens a listener for other nodes. The kernel passes a connection on only once it has data or is a
// second old. Probes of the kernel therefore neither wake the agent, nor fill the backlog of a stopped one.
func (TCP) Listen(addr string) (net.Listener, error) {
	config := net.ListenConfig{Control: func(_, _ string, raw syscall.RawConn) (err error) {
		failure := raw.Control(func(fd uintptr) { err = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_DEFER_ACCEPT, 1) })
		return cmp.Or(failure, err)
	}}
	config.SetMultipathTCP(false) // older kernels do not defer for it
	return config.Listen(context.Background(), "tcp", addr)
}

// SecureClient implements Network.
func (TCP) SecureClient(ctx context.Context, raw net.Conn, config *tls.Config) (net.Conn, error) {
	conn := tls.Client(raw, config)
	err := conn.HandshakeContext(ctx)
	if err != nil {
		return nil, err
	}
	return conn, nil
}

// SecureServer implements Network.
func (TCP) SecureServer(ctx context.Context, raw net.Conn, config *tls.Config) (net.Conn, []*x509.Certificate, error) {
	conn := tls.Server(raw, config)
	err := conn.HandshakeContext(ctx)
	if err != nil {
		return nil, nil, err
	}
	return conn, conn.ConnectionState().PeerCertificates, nil
}

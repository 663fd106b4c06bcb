package transport

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/protocol"
	"vmctl/node/throttle"
)

// ErrUnreachable means that no connection to the remote end could be established.
var ErrUnreachable = errors.New("cannot be reached")

// ErrHandshakeTimeout means that the TCP connection was established but the first large packet, the
// TLS handshake, got no response. It is always wrapped together with ErrUnreachable.
var ErrHandshakeTimeout = errors.New("it accepts the connection but does not respond: its agent hangs, " +
	"or large packets are dropped, for example because the NICs have a larger MTU than the switch")

// dialTimeout limits the TCP connect and the TLS handshake together. It is short compared with a
// lease, so that a recovered link is used before the lease expires.
const dialTimeout = 1500 * time.Millisecond

// DialTarget identifies the other end of a connection: a node by name, or a witness by certificate
// fingerprint.
type DialTarget struct {
	Name        string
	Addr        string
	Fingerprint []byte          // pins the certificate of a witness
	Gate        Gate            // may be nil
	Links       *throttle.Links // may be nil
	Network     Network         // nil means TCP
}

// Dial opens a mutual-TLS connection to a node or a witness. purpose selects the service at the
// other end, such as leases or disk replication. guest names the guest that the connection is for,
// if any.
func (id *TLSIdentity) Dial(ctx context.Context, to DialTarget, purpose, guest string, opts wire.Options) (*wire.Conn, error) {
	var unpinned error
	check := func(chain []*x509.Certificate) error {
		if unpinned = id.VerifyNode(chain, to.Name); unpinned != nil && !id.isLaterHost(chain, to.Name) {
			return unpinned
		}
		return nil
	}
	serverName := id.Cluster // the host may have entered another cluster since
	if len(to.Fingerprint) > 0 {
		check = verifyPinned(to.Fingerprint)
		serverName = ""
	}
	var cert *x509.Certificate
	began := time.Now()
	config := clientConfig(&id.keyPair, func(chain []*x509.Certificate) (err error) {
		if err = check(chain); err == nil {
			cert = chain[0]
		}
		return err
	})
	config.ServerName = serverName
	raw, err := dialTLS(ctx, cmp.Or[Network](to.Network, TCP{}), to.Addr, config, dialTimeout)
	if err != nil {
		return nil, err
	}
	hello := wire.Hello{Cluster: id.Cluster, Node: id.Node, Purpose: purpose, Guest: guest}
	remote := remoteOf(id.Cluster, to.Name, cert, began)
	if to.Gate != nil {
		hello.Lineage = to.Gate.Lineage(remote)
	}
	conn, welcome, err := exchangeHellos(raw, hello, opts, dialTimeout)
	if err == nil && unpinned != nil {
		conn.Close()
		return nil, fmt.Errorf("connect to %s: %w", to.Addr, unpinned)
	}
	if err == nil {
		prioritize(to.Links, conn, purpose)
	}
	if err != nil || to.Gate == nil {
		return conn, err
	}
	remote.Lineage, remote.Protocol = welcome.Lineage, protocolOf(welcome)
	current, progress, err := to.Gate.Admit(remote)
	if err != nil {
		conn.Close()
		return nil, fmt.Errorf("connect to %s: %w (%v)", to.Addr, ErrUnreachable, err) // not wrapped, because it is no refusal of this end
	}
	conn.Progress = progress
	conn.CloseWhenDone(current)
	return conn, nil
}

func exchangeHellos(raw net.Conn, hello wire.Hello, opts wire.Options, timeout time.Duration) (*wire.Conn, wire.HelloReply, error) {
	conn := wire.NewConn(raw, wire.Options{MaxFrame: opts.MaxFrame, ReadBufferSize: opts.ReadBufferSize, ReadTimeout: timeout, WriteTimeout: timeout})
	hello.Protocol = int(protocol.Current)
	welcome, err := wire.ClientHandshake(conn, hello)
	if err != nil {
		conn.Close()
		return nil, welcome, err
	}
	conn.SetTimeouts(opts.ReadTimeout, opts.WriteTimeout)
	return conn, welcome, nil
}

func protocolOf(welcome wire.HelloReply) protocol.Number {
	return protocol.OfHandshake(protocol.Number(welcome.Protocol), welcome.Lineage != nil)
}

// dialTLS establishes a mutual-TLS connection with a clientConfig, which verifies the server's certificate
// chain. TLS 1.3 proves that the server holds the private key.
func dialTLS(ctx context.Context, network Network, addr string, config *tls.Config, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	raw, err := network.Dial(ctx, addr)
	var conn net.Conn
	if err == nil {
		conn, err = network.SecureClient(ctx, wire.NewCoalescingConn(raw), config)
		if err != nil {
			raw.Close()
		}
		if errors.Is(err, context.DeadlineExceeded) {
			err = ErrHandshakeTimeout
		}
	}
	if err != nil {
		if errors.Is(err, ErrUntrusted) {
			return nil, fmt.Errorf("connect to %s: %w", addr, err)
		}
		return nil, fmt.Errorf("connect to %s: %w (%w)", addr, ErrUnreachable, err)
	}
	return conn, nil
}

// verifyPinned returns a verifier that accepts the certificate with the given fingerprint, as for a
// witness, or a certificate signed by it. The second case serves join tokens, which carry the
// fingerprint of the cluster's CA so that any member can answer.
func verifyPinned(fingerprint []byte) func([]*x509.Certificate) error {
	return func(chain []*x509.Certificate) error {
		for i, cert := range chain {
			if !bytes.Equal(CertFingerprint(cert.Raw), fingerprint) {
				continue
			}
			if i == 0 {
				return nil
			}
			return verifySignedBy(cert, chain[0])
		}
		return fmt.Errorf("its certificate is not the one in the token or in the cluster: %w", ErrUntrusted)
	}
}

func clientConfig(cert *tls.Certificate, check func([]*x509.Certificate) error) *tls.Config {
	config := &tls.Config{
		MinVersion:         tls.VersionTLS13,
		InsecureSkipVerify: true, // VerifyConnection checks instead, without host names or clocks
		VerifyConnection:   func(s tls.ConnectionState) error { return check(s.PeerCertificates) },
	}
	if cert != nil {
		config.Certificates = []tls.Certificate{*cert}
	}
	return config
}

package agenttest

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"io"
	"net"
	"slices"

	"vmctl/ha/wire"
)

// The simulated handshake exchanges the certificates, which both ends check as usual. It leaves out the signatures and the
// encryption, which would take half of a test's time.

func (s sockets) SecureClient(ctx context.Context, raw net.Conn, config *tls.Config) (net.Conn, error) {
	chain, err := s.exchangeCertificates(ctx, raw, config)
	if err != nil {
		return nil, err
	}

	err = config.VerifyConnection(tls.ConnectionState{PeerCertificates: chain})
	if err != nil {
		return nil, err
	}
	return secureConn{unbuffered(raw), chain}, nil
}

func (s sockets) SecureServer(ctx context.Context, raw net.Conn, config *tls.Config) (net.Conn, []*x509.Certificate, error) {
	chain, err := s.exchangeCertificates(ctx, raw, config)
	if err != nil {
		return nil, nil, err
	}
	return secureConn{unbuffered(raw), chain}, chain, nil
}

type secureConn struct {
	net.Conn
	chain []*x509.Certificate // of the other end
}

func (c secureConn) ConnectionState() tls.ConnectionState {
	return tls.ConnectionState{PeerCertificates: c.chain}
}

// unbuffered takes away the buffer for TLS records.
func unbuffered(raw net.Conn) net.Conn {
	buffered, isBuffered := raw.(*wire.CoalescingConn)
	if isBuffered {
		return buffered.Conn
	}
	return raw
}

func (s sockets) exchangeCertificates(ctx context.Context, raw net.Conn, config *tls.Config) ([]*x509.Certificate, error) {
	stop := context.AfterFunc(ctx, func() { raw.Close() })
	defer stop()

	var own []byte
	if len(config.Certificates) > 0 {
		own = slices.Concat(config.Certificates[0].Certificate...)
	}
	other, err := exchange(unbuffered(raw), own)
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	if err != nil {
		return nil, err
	}

	known, isKnown := s.site.chains.Load(string(other))
	if isKnown {
		return known.([]*x509.Certificate), nil
	}
	chain, err := x509.ParseCertificates(other)
	if err == nil {
		s.site.chains.Store(string(other), chain)
	}
	return chain, err
}

func exchange(raw net.Conn, own []byte) (other []byte, _ error) {
	_, err := raw.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(own))), own...))
	if err != nil {
		return nil, err
	}

	var length uint16
	err = binary.Read(raw, binary.BigEndian, &length)
	if err != nil {
		return nil, err
	}
	other = make([]byte, length)
	_, err = io.ReadFull(raw, other)
	return other, err
}

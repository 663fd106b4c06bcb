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
	chain, err := s.exchangeCertificates(ctx, raw, config, callServer)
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
	chain, err := s.exchangeCertificates(ctx, raw, config, answerClient)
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

// callServer sends the server's name and the client's certificates, and returns those of the server.
func callServer(raw net.Conn, config *tls.Config) ([]byte, error) {
	var own []byte
	if len(config.Certificates) > 0 {
		own = slices.Concat(config.Certificates[0].Certificate...)
	}
	_, err := raw.Write(appendField(appendField(nil, []byte(config.ServerName)), own))
	if err != nil {
		return nil, err
	}
	return readField(raw)
}

// answerClient is the other half of callServer.
func answerClient(raw net.Conn, config *tls.Config) ([]byte, error) {
	name, err := readField(raw)
	if err != nil {
		return nil, err
	}
	other, err := readField(raw)
	if err != nil {
		return nil, err
	}

	own, err := config.GetCertificate(&tls.ClientHelloInfo{ServerName: string(name)})
	if err != nil {
		return nil, err
	}
	_, err = raw.Write(appendField(nil, slices.Concat(own.Certificate...)))
	return other, err
}

func (s sockets) exchangeCertificates(
	ctx context.Context, raw net.Conn, config *tls.Config, exchange func(net.Conn, *tls.Config) ([]byte, error),
) ([]*x509.Certificate, error) {
	stop := context.AfterFunc(ctx, func() { raw.Close() })
	defer stop()

	other, err := exchange(unbuffered(raw), config)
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

func appendField(message, field []byte) []byte {
	message = binary.BigEndian.AppendUint16(message, uint16(len(field)))
	return append(message, field...)
}

func readField(raw net.Conn) ([]byte, error) {
	var length uint16
	err := binary.Read(raw, binary.BigEndian, &length)
	if err != nil {
		return nil, err
	}

	field := make([]byte, length)
	_, err = io.ReadFull(raw, field)
	return field, err
}

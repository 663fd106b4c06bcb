package transport

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
)

// ServiceCredentials are the PEM files of a server that runs beside the agent.
type ServiceCredentials struct{ CA, Cert, Key []byte }

// IssueServiceCredentials issues a new certificate for the DNS name of a service. The name must not
// be a valid node name, so that the certificate identifies no node.
func (id *TLSIdentity) IssueServiceCredentials(name string) (ServiceCredentials, error) {
	key, err := NewPrivateKeyDER()
	if err != nil {
		return ServiceCredentials{}, err
	}
	service, err := id.issueIdentity(name, key)
	if err != nil {
		return ServiceCredentials{}, fmt.Errorf("issue a certificate for %s: %w", name, err)
	}
	encode := func(kind string, der []byte) []byte { return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}) }
	return ServiceCredentials{encode("CERTIFICATE", id.CACert), encode("CERTIFICATE", service.Cert), encode("EC PRIVATE KEY", key)}, nil
}

// ServiceClientConfig returns the TLS configuration with which this node connects to the named service.
func (id *TLSIdentity) ServiceClientConfig(name string) *tls.Config {
	return clientConfig(&id.keyPair, func(chain []*x509.Certificate) error { return verifyMember(id.authority, chain, name) })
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

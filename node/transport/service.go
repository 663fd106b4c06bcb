package transport

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
)

// ServiceCredentials are the PEM files of a server that runs beside the agent. Unlike an agent, such
// a server checks certificates against its clock. It therefore gets, and is shown, only newly signed
// certificates: the stored ones may not be valid yet on a host that has booted at the epoch.
type ServiceCredentials struct{ CA, Cert, Key []byte }

// IssueServiceCredentials issues a new certificate for the DNS name of a service. The name must not
// be a valid node name, so that the certificate identifies no node. It has the node's key, which the others have pinned.
func (id *TLSIdentity) IssueServiceCredentials(name string) (ServiceCredentials, error) {
	service, err := id.issueIdentity(holder{name: name}, id.Key)
	if err != nil {
		return ServiceCredentials{}, fmt.Errorf("issue a certificate for %s: %w", name, err)
	}
	template := *id.authority // the same name and key, so it verifies the same certificates
	template.NotBefore = validFrom
	authority, err := x509.CreateCertificate(rand.Reader, &template, &template, &id.authorityKey.PublicKey, id.authorityKey)
	if err != nil {
		return ServiceCredentials{}, fmt.Errorf("sign the cluster's certificate for %s: %w", name, err)
	}
	encode := func(kind string, der []byte) []byte { return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}) }
	return ServiceCredentials{encode("CERTIFICATE", authority), encode("CERTIFICATE", service.Cert), encode("EC PRIVATE KEY", id.Key)}, nil
}

// ServiceClientConfig returns the TLS configuration with which a node connects to the named service. Each handshake uses the identity
// that current returns, which is nil outside a cluster.
func ServiceClientConfig(name string, current func() *TLSIdentity) *tls.Config {
	config := clientConfig(nil, func(chain []*x509.Certificate) error {
		id := current()
		if id == nil {
			return ErrNoCluster
		}
		if err := verifyMember(id.authority, chain, name); err != nil || id.Pins.AdmitsKey(PinOf(chain[0]).Key) {
			return err
		}
		return fmt.Errorf("the key of %s is not that of a member: %w", name, ErrUntrusted)
	})
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		id := current()
		if id == nil {
			return nil, ErrNoCluster
		}
		renewed, err := id.issueIdentity(holder{name: id.Node}, id.Key)
		if err != nil {
			return nil, err
		}
		return &renewed.keyPair, nil
	}
	return config
}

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
	template := *id.authority // the same name and key, so it verifies the same certificates
	template.NotBefore = validFrom
	authority, err := x509.CreateCertificate(rand.Reader, &template, &template, &id.authorityKey.PublicKey, id.authorityKey)
	if err != nil {
		return ServiceCredentials{}, fmt.Errorf("sign the cluster's certificate for %s: %w", name, err)
	}
	encode := func(kind string, der []byte) []byte { return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}) }
	return ServiceCredentials{encode("CERTIFICATE", authority), encode("CERTIFICATE", service.Cert), encode("EC PRIVATE KEY", key)}, nil
}

// ServiceClientConfig returns the TLS configuration with which this node connects to the named service.
func (id *TLSIdentity) ServiceClientConfig(name string) *tls.Config {
	config := clientConfig(nil, func(chain []*x509.Certificate) error { return verifyMember(id.authority, chain, name) })
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		renewed, err := id.issueIdentity(id.Node, id.Key)
		if err != nil {
			return nil, err
		}
		return &renewed.keyPair, nil
	}
	return config
}

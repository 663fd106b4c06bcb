package transport

import (
	"cmp"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"errors"
	"fmt"
	"math/big"
	"slices"
	"strconv"
	"strings"
	"time"

	"vmctl/node/transport/keyring"
)

// Certificates are valid for so long that they are accepted whatever a host's clock plausibly
// shows. Those of vmctl 0.3.0 and earlier begin a day later, so nodes verify them as of verifiedAt.
var (
	validFrom  = time.Date(1970, 1, 1, 0, 0, 0, 0, time.UTC)
	verifiedAt = time.Date(1970, 1, 2, 1, 0, 0, 0, time.UTC)
	validUntil = time.Date(2199, 12, 31, 0, 0, 0, 0, time.UTC)
)

// Credentials is the serialized, unencrypted form of a TLSIdentity, as stored and as sent to a
// joining node. Certificates and keys are DER-encoded. Every node holds the CA key, so that any of
// them can admit a new node when the others are permanently lost.
type Credentials struct {
	Cluster     string `msgpack:"cluster"` // random cluster ID
	ClusterName string `msgpack:"cluster_name"`
	Node        string `msgpack:"node"`
	CACert      []byte `msgpack:"ca_cert"`
	CAKey       []byte `msgpack:"ca_key"`
	Cert        []byte `msgpack:"cert"`
	Key         []byte `msgpack:"key"`
	// Successions are the certificates with which the node's last keys have each vouched for the next, oldest first.
	Successions   [][]byte `msgpack:"successions,omitempty"`
	CASuccessions [][]byte `msgpack:"ca_successions,omitempty"` // the same for the CA
}

// TLSIdentity holds a node's certificate and key, and the keys and the CA that the node trusts. It must
// not be modified once it is in use.
type TLSIdentity struct {
	Credentials
	Pins         keyring.Pins
	CAGeneration uint64
	IsCAExposed  bool // a host that is shut out has the CA's key

	authority    *x509.Certificate
	authorityKey *ecdsa.PrivateKey
	keyPair      tls.Certificate
}

// NewClusterIdentity creates the CA of a new cluster and returns the identity of the cluster's
// first node.
func NewClusterIdentity(clusterID, clusterName, firstNodeName string) (_ *TLSIdentity, err error) {
	creds := Credentials{Cluster: clusterID, ClusterName: clusterName}
	if creds.CACert, creds.CAKey, err = newAuthority(clusterID, clusterName); err != nil {
		return nil, err
	}
	nodeKey, err := NewPrivateKeyDER()
	if err != nil {
		return nil, err
	}
	return creds.issueIdentity(holder{name: firstNodeName}, nodeKey)
}

func newAuthority(clusterID, clusterName string) (certDER, keyDER []byte, _ error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, fmt.Errorf("generate the cluster's key: %w", err)
	}
	template := certificateTemplate("vmctl cluster "+clusterName, clusterID)
	template.IsCA, template.BasicConstraintsValid = true, true
	template.KeyUsage = x509.KeyUsageCertSign | x509.KeyUsageDigitalSignature
	if certDER, err = x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key); err != nil {
		return nil, nil, fmt.Errorf("create the cluster's certificate: %w", err)
	}
	keyDER, err = x509.MarshalECPrivateKey(key)
	return certDER, keyDER, err
}

// holder is what a certificate says about its node.
type holder struct {
	name                   string
	installation, rotation uint64
	serial                 *big.Int // nil for a new one
}

func holderOf(cert *x509.Certificate) holder {
	return holder{cert.Subject.CommonName, installationOf(cert), rotationOf(cert), cert.SerialNumber}
}

func installationOf(cert *x509.Certificate) uint64 {
	number, _ := strconv.ParseUint(cert.Subject.SerialNumber, 10, 64) // 0 if there is none
	return number
}

func rotationOf(cert *x509.Certificate) uint64 {
	number, _ := strconv.ParseUint(strings.Join(cert.Subject.OrganizationalUnit, ""), 10, 64) // 0 if there is none
	return number
}

// issueIdentity issues a certificate and returns the resulting TLSIdentity.
func (s Credentials) issueIdentity(to holder, key []byte) (*TLSIdentity, error) {
	private, err := x509.ParseECPrivateKey(key)
	if err != nil {
		return nil, fmt.Errorf("read the node's key: %w", err)
	}
	s.Node, s.Key = to.name, key
	if s.Cert, err = s.issue(to, &private.PublicKey); err != nil {
		return nil, err
	}
	return ParseTLSIdentity(s)
}

// ParseTLSIdentity parses stored credentials into a TLSIdentity.
func ParseTLSIdentity(stored Credentials) (*TLSIdentity, error) {
	id := &TLSIdentity{Credentials: stored}
	var err error
	if id.authority, err = x509.ParseCertificate(stored.CACert); err != nil {
		return nil, fmt.Errorf("read the cluster's certificate: %w", err)
	}
	if id.authorityKey, err = x509.ParseECPrivateKey(stored.CAKey); err != nil {
		return nil, fmt.Errorf("read the cluster's key: %w", err)
	}
	key, err := x509.ParseECPrivateKey(stored.Key)
	if err != nil {
		return nil, fmt.Errorf("read the node's key: %w", err)
	}
	id.keyPair = tls.Certificate{Certificate: slices.Concat([][]byte{stored.Cert, stored.CACert}, stored.Successions, stored.CASuccessions), PrivateKey: key}
	if id.keyPair.Leaf, err = x509.ParseCertificate(stored.Cert); err != nil {
		return nil, fmt.Errorf("read the node's certificate: %w", err)
	}
	return id, nil
}

// NewPrivateKeyDER generates a DER-encoded private key for a node.
func NewPrivateKeyDER() ([]byte, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, fmt.Errorf("generate a node key: %w", err)
	}
	return x509.MarshalECPrivateKey(key)
}

// issue signs a certificate for a node of this cluster.
func (s Credentials) issue(to holder, public *ecdsa.PublicKey) ([]byte, error) {
	authority, err := x509.ParseCertificate(s.CACert)
	if err != nil {
		return nil, fmt.Errorf("read the cluster's certificate: %w", err)
	}
	key, err := x509.ParseECPrivateKey(s.CAKey)
	if err != nil {
		return nil, fmt.Errorf("read the cluster's key: %w", err)
	}
	template := certificateTemplate(to.name, s.Cluster)
	template.DNSNames, template.SerialNumber = []string{to.name}, cmp.Or(to.serial, template.SerialNumber)
	if to.installation != 0 {
		template.Subject.SerialNumber = strconv.FormatUint(to.installation, 10)
	}
	if to.rotation != 0 {
		template.Subject.OrganizationalUnit = []string{strconv.FormatUint(to.rotation, 10)}
	}
	template.KeyUsage = x509.KeyUsageDigitalSignature
	template.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth}
	der, err := x509.CreateCertificate(rand.Reader, template, authority, public, key)
	if err != nil {
		return nil, fmt.Errorf("sign the certificate of node %s: %w", to.name, err)
	}
	return der, nil
}

func certificateTemplate(name, cluster string) *x509.Certificate {
	serial, err := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 120))
	if err != nil {
		serial = big.NewInt(time.Now().UnixNano())
	}
	return &x509.Certificate{
		SerialNumber: serial,
		Subject:      pkix.Name{CommonName: name, Organization: []string{cluster}},
		NotBefore:    validFrom,
		NotAfter:     validUntil,
	}
}

// ErrUntrusted means that the remote end did not present a certificate that this cluster trusts.
var ErrUntrusted = errors.New("not a node of this cluster")

// verifyMember checks that authority issued the leaf of chain to node.
func verifyMember(authority *x509.Certificate, chain []*x509.Certificate, node string) error {
	if err := verifyName(chain, node); err != nil {
		return err
	}
	return verifySignedBy(authority, chain[0])
}

// verifyName checks that the leaf of chain names node. An empty name matches no certificate.
func verifyName(chain []*x509.Certificate, node string) error {
	if len(chain) == 0 {
		return fmt.Errorf("node %q presented no certificate: %w", node, ErrUntrusted)
	}
	if node == "" {
		return fmt.Errorf("verify the certificate of %q: no node name was given: %w", chain[0].Subject.CommonName, ErrUntrusted)
	}
	if chain[0].Subject.CommonName != node {
		return fmt.Errorf("certificate is for node %q, not %q: %w", chain[0].Subject.CommonName, node, ErrUntrusted)
	}
	return nil
}

// verifySignedBy checks that authority signed cert. It checks neither the node name in cert nor the
// current time.
func verifySignedBy(authority, cert *x509.Certificate) error {
	roots := x509.NewCertPool()
	roots.AddCert(authority)
	_, err := cert.Verify(x509.VerifyOptions{
		Roots:       roots,
		CurrentTime: verifiedAt,
		KeyUsages:   []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth},
	})
	if err != nil {
		return fmt.Errorf("certificate of %q was not signed by this cluster: %w", cert.Subject.CommonName, ErrUntrusted)
	}
	return nil
}

// CertFingerprint returns the SHA-256 hash of a DER-encoded certificate.
func CertFingerprint(certDER []byte) []byte {
	sum := sha256.Sum256(certDER)
	return sum[:]
}

// WitnessID derives a witness's ID in the lease protocol from its certificate fingerprint. A
// witness with a new state directory has a new certificate, and therefore a new ID.
func WitnessID(certFingerprint []byte) string {
	return "witness-" + hex.EncodeToString(certFingerprint[:6])
}

// NewWitnessKeyPair generates a self-signed certificate and a private key for a witness.
func NewWitnessKeyPair(name string) (certDER, keyDER []byte, err error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, fmt.Errorf("generate the witness's key: %w", err)
	}
	template := certificateTemplate(name, "vmctl witness")
	if certDER, err = x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key); err != nil {
		return nil, nil, fmt.Errorf("create the witness's certificate: %w", err)
	}
	keyDER, err = x509.MarshalECPrivateKey(key)
	return certDER, keyDER, err
}

// ParseWitnessKeyPair converts the output of NewWitnessKeyPair into a TLS certificate.
func ParseWitnessKeyPair(certDER, keyDER []byte) (tls.Certificate, error) {
	key, err := x509.ParseECPrivateKey(keyDER)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("read the witness's key: %w", err)
	}
	return tls.Certificate{Certificate: [][]byte{certDER}, PrivateKey: key}, nil
}

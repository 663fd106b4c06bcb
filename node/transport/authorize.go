package transport

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"

	"vmctl/ha/wire"
)

// ErrNoCluster means that this node is not a member of a cluster.
var ErrNoCluster = errors.New("this node is not in a cluster; run `vmctl cluster init` or `vmctl cluster join`")

// NodeAuthorizer decides which connections a node accepts. It admits members of the node's cluster,
// and admits unauthenticated clients only to join.
type NodeAuthorizer struct {
	Identity    func() *TLSIdentity     // returns nil outside a cluster
	CheckMember func(node string) error // returns nil for a current member
}

// Certificate returns the node's certificate, or ErrNoCluster.
func (g NodeAuthorizer) Certificate() (*tls.Certificate, error) {
	id := g.Identity()
	if id == nil {
		return nil, ErrNoCluster
	}
	return &id.keyPair, nil
}

// Authorize returns an error unless the client is a member of this node's cluster or asks to join it.
func (g NodeAuthorizer) Authorize(hello wire.Hello, chain []*x509.Certificate) error {
	if hello.Purpose == PurposeJoin {
		return nil // the handler checks the join secret
	}
	id := g.Identity()
	if id == nil {
		return ErrNoCluster
	}
	if hello.Cluster != id.Cluster {
		return fmt.Errorf("node %q belongs to another cluster than %s: %w", hello.Node, id.ClusterName, ErrUntrusted)
	}
	if err := verifyMember(id.authority, chain, hello.Node); err != nil {
		return err
	}
	return g.CheckMember(hello.Node)
}

// WitnessAuthorizer decides which connections a witness accepts. It admits nodes of enrolled
// clusters, and admits unauthenticated clients only to enrol.
type WitnessAuthorizer struct {
	KeyPair  tls.Certificate
	LookupCA func(cluster string) (caDER []byte, err error)
}

// Certificate returns the witness's certificate, which clusters pin.
func (g WitnessAuthorizer) Certificate() (*tls.Certificate, error) { return &g.KeyPair, nil }

// Authorize returns an error unless the client is a node of an enrolled cluster or asks to enrol one.
func (g WitnessAuthorizer) Authorize(hello wire.Hello, chain []*x509.Certificate) error {
	if hello.Purpose == PurposeEnrol {
		return nil
	}
	der, err := g.LookupCA(hello.Cluster)
	if err != nil {
		return err
	}
	authority, err := x509.ParseCertificate(der)
	if err != nil {
		return fmt.Errorf("read the certificate of cluster %s: %w", hello.Cluster, err)
	}
	return verifyMember(authority, chain, hello.Node)
}

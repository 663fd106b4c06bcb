package transport

import (
	"cmp"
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
func (g NodeAuthorizer) Certificate(string) (*tls.Certificate, error) {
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
	err := id.VerifyNode(chain, hello.Node)
	if _, isFormer := errors.AsType[*FormerKeyError](err); err != nil && !isFormer {
		return err
	}
	return cmp.Or(g.CheckMember(hello.Node), withRefusalCode(err))
}

// withRefusalCode tells the holder of a former key to stand down. Only a server does so: a client would take the code for its own refusal.
func withRefusalCode(err error) error {
	if former, ok := errors.AsType[*FormerKeyError](err); ok {
		return fmt.Errorf("%w%.0w", &wire.RefusedError{Code: former.Code(), Message: err.Error()}, err)
	}
	return err
}

// WitnessAuthorizer decides which connections a witness accepts. It admits nodes of enrolled
// clusters, and admits unauthenticated clients only to enrol.
type WitnessAuthorizer struct {
	KeyPair     tls.Certificate
	LookupTrust func(cluster string) (Trust, error)
}

// Certificate returns the witness's certificate, which clusters pin.
func (g WitnessAuthorizer) Certificate(string) (*tls.Certificate, error) { return &g.KeyPair, nil }

// Authorize returns an error unless the client is a node of an enrolled cluster or asks to enrol one.
func (g WitnessAuthorizer) Authorize(hello wire.Hello, chain []*x509.Certificate) error {
	if hello.Purpose == PurposeEnrol {
		return nil
	}
	trust, err := g.LookupTrust(hello.Cluster)
	if err != nil {
		return err
	}
	return withRefusalCode(trust.VerifyNode(chain, hello.Node))
}

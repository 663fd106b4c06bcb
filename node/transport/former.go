package transport

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
)

// FormerIdentity is what a host needs to prove that it was a node of a cluster. It lacks the CA's key, so it admits nobody.
type FormerIdentity struct {
	Cluster string   `msgpack:"cluster"`
	Chain   [][]byte `msgpack:"chain"`
	Key     []byte   `msgpack:"key"`
}

// Former returns the part of the identity that may outlast the membership.
func (id *TLSIdentity) Former() FormerIdentity {
	return FormerIdentity{Cluster: id.Cluster, Chain: id.keyPair.Certificate, Key: id.Key}
}

// Certificate returns the certificate by which the cluster's other hosts know this one.
func (f FormerIdentity) Certificate() (*tls.Certificate, error) {
	key, err := x509.ParseECPrivateKey(f.Key)
	if err != nil {
		return nil, fmt.Errorf("read the node's key for a former cluster: %w", err)
	}
	return &tls.Certificate{Certificate: f.Chain, PrivateKey: key}, nil
}

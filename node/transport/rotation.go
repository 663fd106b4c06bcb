package transport

import (
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"slices"

	"vmctl/node/transport/keyring"
)

// successorName is the subject of the certificates with which a node's key vouches for its next one. No node can have it.
const successorName = "Successor.vmctl"

// UnderAuthority returns the node's credentials with a certificate of another CA, and with a new key if that CA is of a later rotation.
// The certificate keeps its serial number, by which the other voters know the lineage of this host.
func (id *TLSIdentity) UnderAuthority(authority keyring.Authority) (next Credentials, err error) {
	next, holder := id.Credentials, holderOf(id.keyPair.Leaf)
	next.CACert, next.CAKey = authority.Cert, authority.Key
	if authority.Rotation > holder.rotation {
		holder.rotation = authority.Rotation
		if next.Key, next.Successions, err = id.successorKey(); err != nil {
			return next, err
		}
	}
	renewed, err := next.issueIdentity(holder, next.Key)
	if err != nil {
		return next, err
	}
	return renewed.Credentials, nil
}

// successorKey makes a key, and has the present one certify it.
func (id *TLSIdentity) successorKey() (keyDER []byte, successions [][]byte, err error) {
	if keyDER, err = NewPrivateKeyDER(); err != nil {
		return nil, nil, err
	}
	key, err := x509.ParseECPrivateKey(keyDER)
	if err != nil {
		return nil, nil, fmt.Errorf("read the new key: %w", err)
	}
	cert, err := x509.CreateCertificate(rand.Reader, certificateTemplate(successorName, id.Cluster), id.keyPair.Leaf, &key.PublicKey, id.keyPair.PrivateKey)
	if err != nil {
		return nil, nil, fmt.Errorf("sign the new key with the present one: %w", err)
	}
	successions = append(slices.Clone(id.Successions), cert)
	return keyDER, successions[max(0, len(successions)-keyring.MaxMissedRotations):], nil
}

// leadsTo reports whether a pinned key is that of the chain's leaf, or has vouched for it through its successors. A node or witness that
// has missed a rotation thus recognizes the others, and trusts nothing that the pinned key could not have told it.
func leadsTo(key string, chain []*x509.Certificate) bool {
	shown := string(chain[0].RawSubjectPublicKeyInfo)
	for _, cert := range chain[max(1, len(chain)-keyring.MaxMissedRotations):] {
		if key == shown || cert.Subject.CommonName != successorName {
			continue
		}
		public, err := x509.ParsePKIXPublicKey([]byte(key))
		signer := x509.Certificate{PublicKey: public}
		if err == nil && signer.CheckSignature(x509.ECDSAWithSHA256, cert.RawTBSCertificate, cert.Signature) == nil {
			key = string(cert.RawSubjectPublicKeyInfo)
		}
	}
	return key == shown
}

package transport

import (
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"slices"

	"vmctl/node/transport/keyring"
)

// The subjects of the certificates with which a key vouches for its successor. No node can have these names.
const (
	nextKeyName = "Next-key.vmctl"
	nextCAName  = "Next-CA.vmctl"
)

// NextAuthority creates a CA for which the present one vouches.
func (id *TLSIdentity) NextAuthority() (next keyring.Authority, err error) {
	if next.Cert, next.Key, err = newAuthority(id.Cluster, id.ClusterName); err == nil {
		next.Successions, err = appendSuccession(id.CASuccessions, nextCAName, id.authorityKey, next.Key)
	}
	return next, err
}

// UnderAuthority returns the node's credentials with a certificate of another CA, and with a new key if that CA is of a later rotation.
// The certificate keeps its serial number, by which the other voters know the lineage of this host.
func (id *TLSIdentity) UnderAuthority(authority keyring.Authority) (next Credentials, err error) {
	next, holder := id.Credentials, holderOf(id.keyPair.Leaf)
	next.CACert, next.CAKey, next.CASuccessions = authority.Cert, authority.Key, authority.Successions
	if authority.Rotation > holder.rotation {
		holder.rotation = authority.Rotation
		if next.Key, err = NewPrivateKeyDER(); err != nil {
			return next, err
		}
		if next.Successions, err = appendSuccession(id.Successions, nextKeyName, id.keyPair.PrivateKey, next.Key); err != nil {
			return next, err
		}
	}
	renewed, err := next.issueIdentity(holder, next.Key)
	if err != nil {
		return next, err
	}
	return renewed.Credentials, nil
}

// appendSuccession has a key certify its successor, and drops the oldest certificate of a full list.
func appendSuccession(successions [][]byte, name string, key crypto.PrivateKey, successorDER []byte) ([][]byte, error) {
	successor, err := x509.ParseECPrivateKey(successorDER)
	if err != nil {
		return nil, fmt.Errorf("read the new key: %w", err)
	}
	template := certificateTemplate(name, "vmctl")
	cert, err := x509.CreateCertificate(rand.Reader, template, template, &successor.PublicKey, key)
	if err != nil {
		return nil, fmt.Errorf("sign the new key with the present one: %w", err)
	}
	successions = append(slices.Clone(successions), cert)
	return successions[max(0, len(successions)-keyring.MaxMissedRotations):], nil
}

// leadsTo reports whether a known key is that of goal, or has vouched for it through the chain's certificates of the given name. A node
// or witness that has missed a rotation thus recognizes the others, and trusts nothing that the known key could not have told it.
func leadsTo(key string, goal *x509.Certificate, name string, chain []*x509.Certificate) bool {
	shown := string(goal.RawSubjectPublicKeyInfo)
	for _, cert := range chain[max(0, len(chain)-2*keyring.MaxMissedRotations):] {
		if key == shown || cert.Subject.CommonName != name {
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

// verifyUnderLineOf checks that a CA or one of its successors has signed the leaf of chain.
func verifyUnderLineOf(authority *x509.Certificate, chain []*x509.Certificate) error {
	if len(chain) > 1 && leadsTo(string(authority.RawSubjectPublicKeyInfo), chain[1], nextCAName, chain) {
		authority = chain[1]
	}
	if authority.CheckSignature(x509.ECDSAWithSHA256, chain[0].RawTBSCertificate, chain[0].Signature) != nil {
		return fmt.Errorf("certificate of %q was not signed by this cluster: %w", chain[0].Subject.CommonName, ErrUntrusted)
	}
	return nil
}

package transport

import (
	"crypto/x509"
	"errors"
	"fmt"

	"vmctl/node/transport/keyring"
)

// FormerKeyError means that a certificate claims to be of a host that is shut out, or to have a key that its node has replaced.
type FormerKeyError struct {
	Node       string
	IsSameHost bool
}

func (e *FormerKeyError) Error() string {
	if e.IsSameHost {
		return fmt.Sprintf("node %s has replaced this key, so the state directory with it is an older copy", e.Node)
	}
	return fmt.Sprintf("the host with this key was revoked, removed or replaced as node %s", e.Node)
}

func (*FormerKeyError) Unwrap() error { return ErrUntrusted }

// Code returns the code with which the host is refused. It is also the standing that the host then takes.
func (e *FormerKeyError) Code() string {
	if e.IsSameHost {
		return CodeCopied
	}
	return CodeReplaced
}

// The codes of the refusals after which a host stops its guests.
const (
	CodeCopied   = "copied"
	CodeReplaced = "replaced"
)

// VerifyNode checks that a certificate chain is that of the named node's present host.
func (id *TLSIdentity) VerifyNode(chain []*x509.Certificate, node string) error {
	return verifyNode(id.authority, id.Pins[node], chain, node)
}

// verifyNode consults the CA only for a node without a known key. Every node has the CA's key, so its signature says little.
func verifyNode(authority *x509.Certificate, pin keyring.Pin, chain []*x509.Certificate, node string) error {
	if err := verifyName(chain, node); err != nil {
		return err
	}
	switch shown := PinOf(chain[0]); {
	case shown.Installation < max(pin.Barred, pin.Installation):
		return &FormerKeyError{Node: node}
	case pin.Key == "" && !pin.IsRevoked():
		return verifyUnderLineOf(authority, chain)
	case shown.Installation == pin.Installation && leadsTo(pin.Key, chain[0], nextKeyName, chain):
		return nil
	case shown.Installation == pin.Installation && shown.Rotation < pin.Rotation:
		return &FormerKeyError{Node: node, IsSameHost: true}
	}
	return fmt.Errorf("its key is not the one that is pinned for node %s: %w", node, ErrUntrusted)
}

// isLaterHost reports whether a chain is that of a host that has taken a node's name since this node last heard of the cluster. Such a
// host is trusted with nothing but a refusal, from which a restored or replaced host learns that it must stop its guests.
func (id *TLSIdentity) isLaterHost(chain []*x509.Certificate, node string) bool {
	return !id.IsCAExposed && verifyName(chain, node) == nil && installationOf(chain[0]) > id.Pins[node].Installation &&
		verifyUnderLineOf(id.authority, chain) == nil
}

// PinOf returns the pin that a certificate matches.
func PinOf(cert *x509.Certificate) keyring.Pin {
	return keyring.Pin{Installation: installationOf(cert), Rotation: rotationOf(cert), Key: string(cert.RawSubjectPublicKeyInfo), IsInUse: true}
}

// OwnPin returns the pin of this node's certificate.
func (id *TLSIdentity) OwnPin() keyring.Pin { return PinOf(id.keyPair.Leaf) }

// PurposePins identifies the call with which a node sends a witness its cluster's Trust. The witness answers with its own.
const PurposePins = "pins"

// Trust is what a witness needs to recognize the nodes of a cluster.
type Trust struct {
	CACert       []byte       `msgpack:"ca_cert"`
	CAGeneration uint64       `msgpack:"ca_generation,omitempty"`
	Pins         keyring.Pins `msgpack:"pins,omitempty"`
}

// Trust returns the public part of the identity.
func (id *TLSIdentity) Trust() Trust { return Trust{id.CACert, id.CAGeneration, id.Pins} }

// VerifyNode is like TLSIdentity.VerifyNode, for a verifier that has no list of members besides the pins.
func (t Trust) VerifyNode(chain []*x509.Certificate, node string) error {
	authority, err := x509.ParseCertificate(t.CACert)
	if err != nil {
		return fmt.Errorf("read the cluster's certificate: %w", err)
	}
	pin, isPinned := t.Pins[node]
	if !isPinned && t.Pins.IsComplete() {
		return fmt.Errorf("no key is pinned for node %q: %w", node, ErrUntrusted)
	}
	err = verifyNode(authority, pin, chain, node)
	if _, isFormer := errors.AsType[*FormerKeyError](err); err != nil && !isFormer && !t.Pins.IsComplete() {
		return verifyMember(authority, chain, node)
	}
	return err
}

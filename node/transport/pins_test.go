package transport

import (
	"crypto/x509"
	"errors"
	"testing"

	"vmctl/node/transport/keyring"
)

func valueOf[T any](value T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return value
	}
}

func chainOf(t *testing.T, id *TLSIdentity) (chain []*x509.Certificate) {
	for _, der := range id.keyPair.Certificate {
		chain = append(chain, valueOf(x509.ParseCertificate(der))(t))
	}
	return chain
}

func rotated(t *testing.T, id *TLSIdentity, times int) *TLSIdentity {
	for range times {
		fresh := newTestIdentity(t, "any")
		next := valueOf(id.UnderAuthority(keyring.Authority{Cert: fresh.CACert, Key: fresh.CAKey, Rotation: id.OwnPin().Rotation + 1}))(t)
		id = valueOf(ParseTLSIdentity(next))(t)
	}
	return id
}

func TestVerifyNode(t *testing.T) {
	a := newTestIdentity(t, "a")
	issue := func(to holder) *TLSIdentity { return valueOf(a.issueIdentity(to, valueOf(NewPrivateKeyDER())(t)))(t) }
	b, selfIssued := issue(holder{name: "b", installation: 1}), issue(holder{name: "b", installation: 1})
	next := rotated(t, b, 1)
	borrowed := selfIssued.Credentials
	borrowed.Successions = next.Successions
	revoked := keyring.Pins{"b": b.OwnPin()}.Barring("b", 1)["b"]
	const admitted, untrusted = "admitted", "untrusted"
	for name, c := range map[string]struct {
		pin   keyring.Pin
		shown *TLSIdentity
		want  string
	}{
		"the pinned key":                           {b.OwnPin(), b, admitted},
		"another key from the CA":                  {b.OwnPin(), selfIssued, untrusted},
		"a later installation from the CA":         {b.OwnPin(), issue(holder{name: "b", installation: 2}), untrusted},
		"the pinned key as a later installation":   {b.OwnPin(), valueOf(b.numbered(2))(t), untrusted},
		"a member that was never seen":             {keyring.Pin{}, b, admitted},
		"the same under another CA":                {keyring.Pin{}, next, untrusted},
		"a missed rotation":                        {b.OwnPin(), next, admitted},
		"the most missed rotations":                {next.OwnPin(), rotated(t, next, keyring.MaxMissedRotations), admitted},
		"the successor of another key":             {b.OwnPin(), rotated(t, selfIssued, 1), untrusted},
		"another key with borrowed successions":    {b.OwnPin(), valueOf(ParseTLSIdentity(borrowed))(t), untrusted},
		"the key from before a rotation":           {next.OwnPin(), b, CodeCopied},
		"another successor of that key":            {next.OwnPin(), rotated(t, b, 2), untrusted},
		"a revoked key":                            {revoked, b, CodeReplaced},
		"its successor":                            {revoked, next, CodeReplaced},
		"a revoked key as a later installation":    {revoked, valueOf(b.numbered(2))(t), untrusted},
		"the same if its key was never pinned":     {keyring.Pin{Barred: 2}, valueOf(b.numbered(2))(t), untrusted},
		"the pinned key under another node's name": {a.OwnPin(), a, untrusted},
	} {
		a.Pins = keyring.Pins{"a": a.OwnPin(), "b": c.pin}
		for verifier, verify := range map[string]func([]*x509.Certificate, string) error{"node": a.VerifyNode, "witness": a.Trust().VerifyNode} {
			got, err := admitted, verify(chainOf(t, c.shown), "b")
			if former, ok := errors.AsType[*FormerKeyError](err); ok {
				got = former.Code()
			} else if err != nil {
				got = untrusted
			}
			if got != c.want {
				t.Errorf("%s is %s at a %s, want %s: %v", name, got, verifier, c.want, err)
			}
		}
	}
	if before, after := b.keyPair.Leaf.SerialNumber, next.keyPair.Leaf.SerialNumber; before.Cmp(after) != 0 {
		t.Error("a rotation has changed the serial number, so the other voters would forget the host's lineage")
	}
}

// numbered returns the identity with a certificate of the given installation.
func (id *TLSIdentity) numbered(installation uint64) (*TLSIdentity, error) {
	return id.issueIdentity(holder{name: id.Node, installation: installation, rotation: id.OwnPin().Rotation}, id.Key)
}

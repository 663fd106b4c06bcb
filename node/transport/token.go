package transport

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/ha/wire"
)

// OneTimeTokenKind identifies what a token authorizes.
type OneTimeTokenKind string

// A join token admits a node to a cluster. A witness token enrols a cluster with a witness.
const (
	JoinToken    OneTimeTokenKind = "join"
	WitnessToken OneTimeTokenKind = "witness"
)

// ErrToken means that a token is unknown, already used, expired or malformed.
var ErrToken = errors.New("token not accepted")

// OneTimeToken holds a one-time secret and the fingerprint of the certificate that the token's
// issuer must present. Together they authenticate both ends.
type OneTimeToken struct {
	Kind        OneTimeTokenKind `msgpack:"k"`
	Secret      []byte           `msgpack:"s"`
	Fingerprint []byte           `msgpack:"f"`           // fingerprint of the cluster's CA certificate, or of the witness's certificate
	Addr        string           `msgpack:"a,omitempty"` // where the issuer listens
}

const tokenPrefix = "vmctl-"

// NewOneTimeToken creates a token with a random secret that pins the given certificate.
func NewOneTimeToken(kind OneTimeTokenKind, issuerCertDER []byte) (OneTimeToken, error) {
	secret := make([]byte, 20)
	if _, err := rand.Read(secret); err != nil {
		return OneTimeToken{}, fmt.Errorf("generate a token: %w", err)
	}
	return OneTimeToken{Kind: kind, Secret: secret, Fingerprint: CertFingerprint(issuerCertDER)}, nil
}

// SecretHash returns the key under which the token is stored. The secret itself is not stored.
func (t OneTimeToken) SecretHash() string {
	sum := sha256.Sum256(t.Secret)
	return hex.EncodeToString(sum[:])
}

func (t OneTimeToken) String() string {
	data, err := msgpack.Marshal(&t)
	if err != nil {
		return ""
	}
	return tokenPrefix + base64.RawURLEncoding.EncodeToString(data)
}

// ParseOneTimeToken parses a token entered by a user and checks that it is of the given kind.
func ParseOneTimeToken(text string, kind OneTimeTokenKind) (OneTimeToken, error) {
	encoded, ok := strings.CutPrefix(strings.TrimSpace(text), tokenPrefix)
	if !ok {
		return OneTimeToken{}, fmt.Errorf("read token: it does not start with %q; paste the whole token: %w", tokenPrefix, ErrToken)
	}
	data, err := base64.RawURLEncoding.DecodeString(encoded)
	if err != nil {
		return OneTimeToken{}, fmt.Errorf("read token: it is damaged; paste the whole token: %w", ErrToken)
	}
	var t OneTimeToken
	if err := wire.Decode(data, &t); err != nil || len(t.Secret) < 16 || len(t.Fingerprint) != sha256.Size {
		return OneTimeToken{}, fmt.Errorf("read token: it is damaged; paste the whole token: %w", ErrToken)
	}
	if t.Kind != kind {
		return OneTimeToken{}, fmt.Errorf("this is %s; what is needed is %s: %w", t.Kind.describe(), kind.describe(), ErrToken)
	}
	return t, nil
}

// describe returns a phrase that names the token kind and the command that prints such a token.
func (k OneTimeTokenKind) describe() string {
	if k == WitnessToken {
		return "a witness token, which `vmctl witness token` prints on the witness's machine"
	}
	return "a join token, which `vmctl cluster token` prints on a node, for another node"
}

// AddrOrFromToken returns addr, or the issuer's address from the token if addr is empty.
func AddrOrFromToken(addr, tokenText string, kind OneTimeTokenKind) (string, error) {
	if addr != "" {
		return addr, nil
	}
	token, err := ParseOneTimeToken(tokenText, kind)
	if err == nil && (token.Addr == "" || HasWildcardHost(token.Addr)) {
		err = errors.New("this token carries no address")
	}
	if err != nil {
		return "", fmt.Errorf("ADDR:PORT is missing: %w", err)
	}
	return token.Addr, nil
}

// CommandForToken returns the command line that uses a token. It spells the address out, so that a user can see
// and correct it.
func CommandForToken(tokenText string, kind OneTimeTokenKind) string {
	addr, err := AddrOrFromToken("", tokenText, kind)
	if err != nil {
		addr = "ADDR:PORT"
	} else if strings.HasPrefix(addr, "[") { // a shell would take the brackets for a pattern
		addr = "'" + addr + "'"
	}
	command := "cluster join"
	if kind == WitnessToken {
		command = "witness add"
	}
	return fmt.Sprintf("vmctl %s %s --token %s", command, addr, tokenText)
}

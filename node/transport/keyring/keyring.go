package keyring

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"fmt"
)

// MaxMissedRotations is how many rotations a node or a witness can miss, and still recognize the others.
const MaxMissedRotations = 8

// Keyring is what the nodes of a cluster share about their keys. It is also the stored record of revocations and rotations: whatever
// remains to be done follows from it.
type Keyring struct {
	Pins      Pins      `msgpack:"pins"`
	Rotation  uint64    `msgpack:"rotation,omitempty"` // the last one that was asked for
	Authority Authority `msgpack:"authority"`
}

// Authority is the cluster's CA. Its certificate and its private key are DER-encoded.
type Authority struct {
	Generation uint64 `msgpack:"generation,omitempty"`
	Cert       []byte `msgpack:"cert"`
	Key        []byte `msgpack:"key"`
	// Successions are the certificates with which the last CAs have each vouched for the next, oldest first.
	Successions [][]byte `msgpack:"successions,omitempty"`
	// Rotation and Bars are those of the keyring in which the CA was made. The hosts that were barred by then have never seen it.
	Rotation uint64            `msgpack:"rotation,omitempty"`
	Bars     map[string]uint64 `msgpack:"bars,omitempty"`
}

// Merge returns what two keyrings know together.
func (k Keyring) Merge(other Keyring) Keyring {
	k.Pins, k.Rotation = k.Pins.Merge(other.Pins), max(k.Rotation, other.Rotation)
	if cmp.Or(cmp.Compare(k.Authority.Generation, other.Authority.Generation), bytes.Compare(k.Authority.Cert, other.Authority.Cert)) < 0 {
		k.Authority = other.Authority
	}
	return k
}

// NeedsNewAuthority reports whether a rotation was asked for, or a barred host knows the CA's key.
func (k Keyring) NeedsNewAuthority() bool {
	return k.Rotation > k.Authority.Rotation || k.Pins.barsMore(k.Authority.Bars)
}

// WithAuthority returns the keyring with a new CA.
func (k Keyring) WithAuthority(next Authority) Keyring {
	next.Generation, next.Rotation, next.Bars = k.Authority.Generation+1, k.Rotation, k.Pins.Bars()
	k.Authority = next
	return k
}

// Digest identifies the revocations, the rotation and the CA. It is empty until there is a revocation or a rotation.
func (k Keyring) Digest() string {
	bars := k.Pins.Bars()
	if len(bars) == 0 && k.Rotation == 0 {
		return ""
	}
	return digest(bars, k.Rotation, k.Authority.Cert)
}

// WitnessDigest identifies what a witness must know.
func (k Keyring) WitnessDigest() string {
	pins := Pins{}
	for name, pin := range k.Pins {
		pin.Version, pin.Confirmed = 0, ""
		pins[name] = pin
	}
	return digest(pins, k.Authority.Cert)
}

// digest relies on fmt, which prints maps in the order of their keys.
func digest(values ...any) string {
	return fmt.Sprintf("%.12x", sha256.Sum256(fmt.Appendf(nil, "%#v", values)))
}

// Unconfirmed returns the nodes that are not known to have stored every revocation and rotation.
func (k Keyring) Unconfirmed() []string {
	want := k.Digest()
	return k.Pins.Live().Names(func(pin Pin) bool { return pin.Confirmed != want })
}

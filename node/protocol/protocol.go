package protocol

import (
	"fmt"

	"vmctl/vm/specs"
)

// Number rises by one with each release. Patch releases keep it.
type Number int

// Protocols of note.
const (
	Unknown Number = 0 // the peer has not answered
	Oldest         = Current - 1
	Current Number = 6
)

// Release names the release that has brought the protocol.
func (n Number) Release() string { return fmt.Sprintf("0.%d.0", n) }

// IsBefore reports whether a peer is known to lack a protocol.
func (n Number) IsBefore(other Number) bool { return n != Unknown && n < other }

// TooOldError refuses a peer, and names the step to take.
type TooOldError struct {
	Peer   string // such as "node b"
	Speaks Number
}

func (e *TooOldError) Error() string {
	return fmt.Sprintf("%s runs vmctl %s or older, and is refused: install the package of %s there, without skipping a release",
		e.Peer, e.Speaks.Release(), Oldest.Release())
}

// Check returns a *TooOldError if this release does not work with a peer that speaks n.
func (n Number) Check(peer string) error {
	if n.IsBefore(Oldest) {
		return &TooOldError{Peer: peer, Speaks: n}
	}
	return nil
}

// setting is a part of a spec that older protocols would ignore.
type setting struct {
	key    string
	since  Number
	isUsed func(specs.Spec) bool
}

// NeededBy returns the oldest protocol that knows all settings of a spec.
func NeededBy(spec specs.Spec) Number {
	needed := Oldest
	for _, s := range newerSettings {
		if s.isUsed(spec) {
			needed = max(needed, s.since)
		}
	}
	return needed
}

// CheckSpec is like Check, and also fails if the peer would ignore a setting of a guest.
func (n Number) CheckSpec(peer string, spec specs.Spec) error {
	err := n.Check(peer)
	if err != nil {
		return err
	}

	for _, s := range newerSettings {
		if n.IsBefore(s.since) && s.isUsed(spec) {
			return fmt.Errorf("%s runs vmctl %s, which does not know %s: upgrade vmctl there", peer, n.Release(), s.key)
		}
	}
	return nil
}

// CountSettings counts the settings of a spec that a peer may have dropped from its copy.
func CountSettings(spec specs.Spec) int {
	count := countAs050(spec)
	for _, s := range newerSettings {
		if s.isUsed(spec) {
			count++
		}
	}
	return count
}

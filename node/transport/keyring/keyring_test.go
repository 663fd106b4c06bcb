package keyring

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"
)

func randomKeyring(random *rand.Rand) Keyring {
	small := func() uint64 { return random.Uint64N(2) }
	k := Keyring{Pins: Pins{}, Rotation: small(), Authority: Authority{Generation: small(), Cert: []byte{byte(small())}}}
	for range 3 {
		k.Pins[fmt.Sprint(small())] = Pin{small(), small() + small(), small(), small(), fmt.Sprint(small()), small() == 0, small() == 0, fmt.Sprint(small())}
	}
	return k
}

func TestMergeDoesNotDependOnTheOrder(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	for range 1000 {
		a, b, c := randomKeyring(random), randomKeyring(random), randomKeyring(random)
		want := a.Merge(b).Merge(c)
		for _, got := range []Keyring{c.Merge(b).Merge(a), b.Merge(a.Merge(c)), want.Merge(a)} {
			if !reflect.DeepEqual(got, want) || got.WitnessDigest() != want.WitnessDigest() {
				t.Fatalf("%+v, %+v and %+v merge to %+v and to %+v", a, b, c, got, want)
			}
		}
	}
}

func TestRevocationOutranksWhatTheHostSays(t *testing.T) {
	pins := Pins{"a": {Key: "a"}, "b": {Installation: 1, Key: "b"}}.Barring("b", 1)
	pins = pins.Merge(Pins{"b": {Installation: 1, Rotation: 9, Version: 99, Key: "other"}})
	if !pins["b"].IsRevoked() || pins.AdmitsKey("b") || pins.AdmitsKey("other") || !pins.AdmitsKey("a") {
		t.Errorf("the pins are %+v", pins)
	}
	if pins = pins.With("b", Pin{Installation: 2, Key: "new"}); !pins.AdmitsKey("new") {
		t.Errorf("the next host of the name is refused: %+v", pins)
	}
}

// Each of two concurrent revocations may have handed its CA to the host that the other one shuts out.
func TestConcurrentRevocationsNeedAThirdCA(t *testing.T) {
	revoke := func(name string) Keyring {
		return Keyring{Pins: Pins{"a": {Key: "a"}, "c": {Key: "c"}, "d": {Key: "d"}}.Barring(name, 0)}.WithAuthority(Authority{Cert: []byte(name)})
	}
	first := revoke("c")
	first.Pins = first.Pins.With("a", Pin{Key: "a", Confirmed: first.Digest()})
	if first.NeedsNewAuthority() || !slices.Equal(first.Unconfirmed(), []string{"d"}) {
		t.Errorf("after one revocation, the keyring is %+v", first)
	}
	if both := first.Merge(revoke("d")); !both.NeedsNewAuthority() || !slices.Equal(both.Unconfirmed(), []string{"a"}) {
		t.Errorf("after both, the keyring is %+v", both)
	}
}

func TestWitnessFollowsAReplacementThroughAnOlderMember(t *testing.T) {
	stored := Pins{"a": {Key: "former", Version: 5}, "b": {Key: "b", Legacy: true}}.Barring("c", 1)
	stored = stored.Accept(Pins{"a": {Key: "new", Version: 1}, "b": {Key: "b"}})
	if stored["a"].Key != "new" || !stored["c"].IsRevoked() {
		t.Errorf("the witness has %+v", stored)
	}
	if late := stored.Accept(Pins{"b": {Key: "b"}}); !reflect.DeepEqual(late, stored) {
		t.Errorf("an older list has changed complete pins to %+v", late)
	}
}

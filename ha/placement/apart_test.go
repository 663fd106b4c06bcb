package placement

import (
	"fmt"
	"slices"
	"testing"
)

// TestOneFailureJoinsNoGuests places a second guest beside each layout of the first, on three hosts.
func TestOneFailureJoinsNoGuests(t *testing.T) {
	hosts := hostsOf(64*gib, "a", "b", "c")
	for _, layout := range []string{"ab", "ac", "ba", "bc", "ca", "cb"} {
		one, two := guestOf("one", layout[:1], layout[1:], gib), guestOf("two", "", "", gib)
		two.ApartFrom = []string{"one"}
		two.Owner = ChooseOwner(hosts, hosts, []Guest{one}, two).Host
		two.Replica = Choose(hosts, []Guest{one}, two).Host
		if two.Owner == one.Owner || two.Owner == one.Replica || two.Replica == one.Owner {
			t.Errorf("one has the hosts %s, and two gets %s%s", layout, two.Owner, two.Replica)
		}
	}
}

func TestBreaches(t *testing.T) {
	for layout, want := range map[string][]Breach{
		"ac bc": nil,
		"a- b-": nil,
		"ab ac": {{"one", "two", "a", ""}},
		"ab bc": {{"one", "two", "b", "a"}},
		"ab ba": {{"one", "two", "b", "a"}, {"two", "one", "a", "b"}},
	} {
		one, two := guestOf("one", layout[:1], layout[1:2], gib), guestOf("two", layout[3:4], layout[4:], gib)
		two.ApartFrom = []string{"one"}
		guests := []Guest{one, two, guestOf("unrelated", "a", "b", gib)}
		mirrored := Breaches(guests, two)
		if slices.Reverse(mirrored); !slices.Equal(Breaches(guests, one), want) || !slices.Equal(mirrored, want) {
			t.Errorf("%s: one has %s and two has %s, want %s", layout, fmt.Sprint(Breaches(guests, one)), fmt.Sprint(mirrored), want)
		}
	}
}

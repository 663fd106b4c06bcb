package ha

import "testing"

// A copy into reused memory shares no nodeRoles with the original, and no two guests of the copy
// share theirs.
func TestCopiesOfGuestsShareNothing(t *testing.T) {
	table := voter{isNode: true}
	for _, id := range []GuestID{"a", "b", "c", "d"} {
		table.add(id).hold.settledRev = uint64(id[0])
	}
	var copied, second voter
	check := func(what string, want string) {
		t.Helper()
		table.copyTo(&copied)
		copied.copyTo(&second)
		owners := map[*nodeRoles]bool{}
		for _, v := range []*voter{&table, &copied, &second} {
			if len(v.guests) != len(want) {
				t.Fatalf("%s: %d guests, not %d", what, len(v.guests), len(want))
			}
			for i := range v.guests {
				g := &v.guests[i]
				if g.rec.Guest != GuestID(want[i]) || g.hold.settledRev != uint64(want[i]) {
					t.Errorf("%s: guest %d is %s with the role state of %c", what, i, g.rec.Guest, rune(g.hold.settledRev))
				}
				if owners[g.nodeRoles] {
					t.Errorf("%s: two guests share one role state", what)
				}
				owners[g.nodeRoles] = true
			}
		}
	}
	check("four", "abcd")
	table.remove("b")
	check("after a removal", "acd")
	copied.remove("a") // the next copy reuses the spare capacity
	copied.remove("d")
	check("after removals in the copy", "acd")
	table.add("b").hold.settledRev = 'b'
	table.add("e").hold.settledRev = 'e'
	check("after additions", "abcde")
	witness := voter{}
	if witness.add("a"); witness.guests[0].nodeRoles != nil || cap(witness.guests) != 1 {
		t.Error("a witness allocates node role state")
	}
}

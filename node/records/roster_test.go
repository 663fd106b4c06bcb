package records

import (
	"slices"
	"strings"
	"testing"
)

// TestMergeMembership checks that a merge keeps every join and removal in either direction, and leaves the source of a copy alone.
func TestMergeMembership(t *testing.T) {
	rosterOf := func(members, expelled string) *Roster {
		r := &Roster{Expelled: strings.Split(expelled, "")}
		for name := range strings.SplitSeq(members, "") {
			r.Members = append(r.Members, RosterMember{Name: name})
		}
		return r
	}
	describe := func(r *Roster) string {
		var names []string
		for _, m := range r.Members {
			names = append(names, m.Name)
		}
		return strings.Join(slices.Sorted(slices.Values(names)), "") + "-" + strings.Join(slices.Sorted(slices.Values(r.Expelled)), "")
	}
	one, other := rosterOf("abd", "c"), rosterOf("ace", "b")
	for _, pair := range [][2]*Roster{{one, other}, {other, one}} {
		merged, before := *pair[0], describe(pair[0])
		if !merged.MergeMembership(pair[1]) || describe(&merged) != "ade-bc" || describe(pair[0]) != before {
			t.Errorf("%s and %s give %s", describe(pair[0]), describe(pair[1]), describe(&merged))
		}
		if merged.MergeMembership(pair[0]) || merged.MergeMembership(pair[1]) {
			t.Errorf("a second merge has changed the roster to %s", describe(&merged))
		}
	}
}

func TestMergeOfAReusedName(t *testing.T) {
	removed := Roster{Expelled: []string{"c"}}
	replaced := removed
	replaced.Readmit(RosterMember{Name: "c"}, 2)
	removedAgain := replaced
	removedAgain.Expel("c")
	history := []Roster{{Members: []RosterMember{{Name: "c"}}}, removed, replaced, removedAgain}
	for i, merged := range history {
		for j := range history {
			merged, want := merged, history[max(i, j)]
			if merged.MergeMembership(&history[j]); merged.Has("c") != want.Has("c") || merged.Installations["c"] != want.Installations["c"] {
				t.Errorf("steps %d and %d give %+v", i, j, merged)
			}
		}
	}
}

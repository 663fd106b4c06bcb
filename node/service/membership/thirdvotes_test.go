package membership

import (
	"strings"
	"testing"

	"vmctl/ha"
	"vmctl/node/vote"
)

func TestChoiceOfTheThirdVote(t *testing.T) {
	for name, c := range map[string]struct {
		current, usable, tolerated, want string // one letter for each voter; w is the witness
		isPartnerSilent                  bool
	}{
		"a working voter stays":                   {current: "c", usable: "cd", want: "c"},
		"a restarting voter stays":                {current: "c", usable: "d", tolerated: "c", want: "c"},
		"a lost voter is replaced":                {current: "c", usable: "d", want: "d"},
		"not while it must decide a failover":     {current: "c", usable: "d", isPartnerSilent: true, want: "c"},
		"not without an alternative":              {current: "c", want: "c"},
		"a node is preferred to the witness":      {usable: "dw", want: "d"},
		"the witness is the last resort":          {current: "c", usable: "w", want: "w"},
		"a removed voter is replaced in any case": {current: "x", usable: "c", want: "c"},
	} {
		s := voterSituation{
			pair: "a/b", isPartnerPresent: !c.isPartnerSilent, witness: "w", existing: []string{"c", "d", "w"},
			usable: strings.Split(c.usable, ""), tolerated: strings.Split(c.tolerated, ""),
		}
		var current ha.NodeID
		if c.current != "" {
			current = vote.ID(c.current)
		}
		if got := s.choose(current); got != vote.ID(c.want) {
			t.Errorf("%s: got %q, want %s", name, got, c.want)
		}
	}
}

func TestThirdVotesThatOnlySeemToWork(t *testing.T) {
	s := voterSituation{isPartnerPresent: true, witness: "w", isWitnessShared: true, usable: []string{"c", "w"}, installations: map[string]uint64{"c": 2}}
	for _, current := range []ha.NodeID{vote.ID("c"), vote.ID("w")} { // a former host, and a witness on a host of the pair
		if got := s.choose(current); got != vote.InstalledID("c", 2) {
			t.Errorf("%s is replaced by %s", current, got)
		}
	}
}

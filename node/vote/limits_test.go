package vote

import (
	"fmt"
	"testing"

	"vmctl/ha"
)

// The limit on the rate of messages does not make these limits redundant, since a slow sender passes it.
func TestClaimsAndNodesAreLimited(t *testing.T) {
	single, grown := openBoth(t, openDB(t))
	known := ha.GuestRecord{Guest: "known", Epoch: 1, Owner: "a"}
	for _, test := range []struct {
		cluster       *cluster
		pair          pair
		claims, nodes int
		countsKnown   bool // no sweep frees the claim of a guest that the voter knows
	}{{single, singlePair, 1024, 64, true}, {grown, pairOf("a", "b"), 4096, 1024, false}} {
		c := test.cluster
		renew(t, c, test.pair, 1, known)
		claim := func(guest ha.GuestID) error {
			return c.checkLimits(test.pair, ha.OwnershipClaim{From: "a", Guest: guest})
		}
		for i := range 2 * test.claims {
			if err := claim(ha.GuestID(fmt.Sprint(i))); (err != nil) != (i >= test.claims) {
				t.Fatalf("%T: claim %d: %v", c.table, i, err)
			}
		}
		if repeated, ofKnown := claim("0"), claim(known.Guest); repeated != nil || (ofKnown != nil) != test.countsKnown {
			t.Errorf("%T: at the limit, a repeated claim got %v, and that of a known guest %v", c.table, repeated, ofKnown)
		}
		for i := 1; i < 2*test.nodes; i++ { // node a is the first
			if err := c.checkLimits(test.pair, ha.FailoverPreVote{From: ha.NodeID(fmt.Sprint(i))}); (err != nil) != (i >= test.nodes) {
				t.Fatalf("%T: node %d: %v", c.table, i, err)
			}
		}
	}
}

func TestBufferBudgetDropsTheLargestLink(t *testing.T) {
	var budget bufferBudget
	var dropped []string
	newLink := func(name string) *link { return &link{drop: func(error) { dropped = append(dropped, name) }} }
	large, small := newLink("large"), newLink("small")
	budget.charge(large, maxBuffered-10)
	budget.charge(small, 10)
	if len(dropped) > 0 {
		t.Fatalf("%q dropped within the budget", dropped)
	}
	budget.charge(small, 11)
	if len(dropped) != 1 || dropped[0] != "large" {
		t.Errorf("%q dropped, want the largest link", dropped)
	}
	budget.charge(large, 0)
	budget.charge(small, 0)
	if budget.total != 0 || len(budget.held) > 0 {
		t.Errorf("%d bytes of %d links are still charged", budget.total, len(budget.held))
	}
}

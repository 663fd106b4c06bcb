package vote

import (
	"testing"

	"vmctl/ha"
)

func TestAThirdVoteGrantsAFastClaimOnlyOfAGatedSeat(t *testing.T) {
	for gated, want := range map[bool]ha.LeaseVerdict{true: "", false: ha.NoFastFailover} {
		c, beat := start(t, votedFor(t, "g#1"), 2), renewal("g#1")
		beat.Renewals[0].Rev, beat.Renewals[0].Level, beat.Renewals[0].Gated = 2, ha.LevelFT, gated
		if _, err := c.handle(pairOf("a", "b"), beat); err != nil {
			t.Fatal(err)
		}
		reply := ha.OwnershipClaimReply{Verdict: ha.LeaseAlive}
		for id := uint64(1); reply.Verdict == ha.LeaseAlive; id++ { // until the owner counts as silent
			replies, err := c.handle(pairOf("a", "b"), ha.OwnershipClaim{From: "b", Boot: 1, ID: id, To: 2, Guest: "g#1", Prior: 1, Epoch: 2, Fast: true})
			if err != nil {
				t.Fatal(err)
			}
			reply = replies[0].(ha.OwnershipClaimReply)
		}
		if reply.Verdict != want || reply.OK != gated {
			t.Errorf("gated %t: %+v", gated, reply)
		}
	}
}

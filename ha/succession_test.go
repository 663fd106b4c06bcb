package ha

import (
	"testing"
	"time"
)

// Only the witness has stored the cession. The standby passes it on as soon as it knows, so the next standby can take the guest too.
func TestPromotionEndsWhenItLearnsOfACession(t *testing.T) {
	b := newHarness(t, ModeWitness)
	b.addProtectedGuest()
	b.feed(nodeA, SetRun{Guest: "web"})
	b.partition(nodeA, nodeB)
	b.feed(nodeA, Cede{Guest: "web", Standby: "c", Arbiter: witness1})
	b.stop(nodeA)
	b.run(10 * time.Second)
	b.feed(nodeB, Promote{ID: 9, Guest: "web", ConfirmPeerOff: true, AcceptOutdated: true})
	b.run(time.Second)
	reply, _ := last[Reply](b, nodeB)
	if _, moved := last[TakeOver](b, nodeB); moved || reply.ID != 9 || reply.Code != CodeUnsafe || len(b.core[nodeB].Successions()) != 1 {
		t.Errorf("got %+v, want a refusal and a seat to pass on:\n%s", reply, &b.log)
	}
}

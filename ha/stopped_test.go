package ha

import (
	"testing"
	"time"
)

func TestTakeOverStopped(t *testing.T) {
	powerCut := func(b *harness) { b.stop(nodeA) }
	for name, c := range map[string]struct {
		mode  TiebreakerMode
		fault func(*harness)
		epoch uint64
		want  ReplyCode
	}{
		"power cut":                   {ModeWitness, powerCut, 1, OK},
		"power cut, mode fence":       {ModeFence, powerCut, 1, OK},
		"power cut, mode bias":        {ModePreferredNode, powerCut, 1, OK},
		"no tiebreaker":               {ModeNone, powerCut, 1, CodeUnsafe},
		"replica of another epoch":    {ModeWitness, powerCut, 0, CodeOutdated},
		"the owner is well":           {ModeWitness, func(*harness) {}, 1, CodeConflict},
		"the witness hears the owner": {ModeWitness, func(b *harness) { b.partition(nodeA, nodeB) }, 1, CodeConflict},
		"the witness is off too":      {ModeWitness, func(b *harness) { b.stop(nodeA); b.stop(witness1) }, 1, CodeConflict},
		"the fencing device fails": {ModeFence, func(b *harness) {
			b.stop(nodeA)
			b.fenceDevice = func(NodeID) string { return "no answer" }
		}, 1, CodeUnsafe},
		"outdated": {ModeWitness, func(b *harness) {
			b.feed(nodeA, ReplicaState{Guest: "web", Epoch: 1})
			b.stop(nodeA)
		}, 1, CodeOutdated},
		"outdated at the witness only": {ModeWitness, func(b *harness) {
			b.partition(nodeA, nodeB)
			b.feed(nodeA, ReplicaState{Guest: "web", Epoch: 1})
			b.stop(nodeA)
		}, 1, CodeOutdated},
	} {
		t.Run(name, func(t *testing.T) {
			b := newHarness(t, c.mode)
			b.addProtectedGuest()
			b.feed(nodeA, SetRun{Guest: "web"})
			b.feed(nodeB, StandbyReplicaReport{Guest: "web"}) // the checkpoint ends with the stop
			c.fault(b)
			b.run(10 * time.Second)
			if _, moved := last[TakeOver](b, nodeB); moved {
				t.Fatalf("the guest has moved without a request:\n%s", &b.log)
			}
			b.feed(nodeB, TakeOverStopped{ID: 9, Guest: "web", Epoch: c.epoch})
			b.run(time.Second)
			if c.want != OK { // a refused request must not take effect later
				b.stop(nodeA)
				b.run(15 * time.Second)
			}
			reply, _ := last[Reply](b, nodeB)
			takeOver, moved := last[TakeOver](b, nodeB)
			if reply.ID != 9 || reply.Code != c.want || moved != (c.want == OK) || takeOver.Run {
				t.Errorf("got %+v and %+v, want the code %q:\n%s", reply, takeOver, c.want, &b.log)
			}
		})
	}
}

func TestQueryStoppedOnlyInforms(t *testing.T) {
	for _, isOutdated := range []bool{false, true} {
		b := newHarness(t, ModeWitness)
		b.addProtectedGuest()
		b.feed(nodeA, SetRun{Guest: "web"})
		b.partition(nodeA, nodeB)
		if isOutdated {
			b.feed(nodeA, ReplicaState{Guest: "web", Epoch: 1})
		}
		b.stop(nodeA)
		b.run(10 * time.Second)

		b.feed(nodeB, QueryStopped{ID: 9, Guest: "web"})
		b.run(10 * time.Second)
		got := b.core[nodeB].Status().Guests[0]
		if got.Outdated != isOutdated || got.Owner != nodeA || got.Promised != 0 {
			t.Errorf("outdated at the witness is %v, and the standby has %+v:\n%s", isOutdated, got, &b.log)
		}
	}
}

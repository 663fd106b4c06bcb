package ha

import (
	"strings"
	"testing"
	"time"
)

// missedChanges protect the guest "web", and stop the witness before the last change. Each returns the owner and the standby.
var missedChanges = map[string]func(*harness) (owner, standby NodeID){
	"creation": func(b *harness) (NodeID, NodeID) {
		b.stop(witness1)
		b.addProtectedGuest()
		return nodeA, nodeB
	},
	"start": func(b *harness) (NodeID, NodeID) {
		b.addProtectedGuest()
		b.feed(nodeA, SetRun{Guest: "web"})
		b.stop(witness1)
		b.feed(nodeA, SetRun{Guest: "web", Run: true})
		return nodeA, nodeB
	},
	"resync": func(b *harness) (NodeID, NodeID) {
		b.addProtectedGuest()
		b.feed(nodeA, ReplicaState{Guest: "web", Epoch: 1})
		b.stop(witness1)
		b.markInSync(nodeA, nodeB)
		return nodeA, nodeB
	},
	"migration": func(b *harness) (NodeID, NodeID) {
		b.addProtectedGuest()
		b.stop(witness1)
		b.feed(nodeA, Switchover{Guest: "web", KeepsCopy: true})
		b.run(time.Second)
		b.markInSync(nodeB, nodeA)
		return nodeB, nodeA
	},
	"change of level": func(b *harness) (NodeID, NodeID) {
		b.addProtectedGuest()
		b.partition(nodeA, nodeB)
		b.partition(nodeA, witness1)
		b.feed(nodeA, SetLevel{Guest: "web", Level: LevelNone})
		b.disk[witness1]["web"] = b.disk[nodeA]["web"].shared() // it has stored that, but its answer is lost
		b.stop(witness1)
		b.feed(nodeA, SetLevel{Guest: "web", Level: LevelRestart})
		b.reconnect(nodeA, nodeB)
		return nodeA, nodeB
	},
}

func loseOwnerAndRestartWitness(b *harness, owner NodeID) {
	b.run(time.Second)
	b.stop(owner)
	b.run(time.Second)
	b.restart(witness1)
	b.run(10 * time.Second)
}

// wantPromotionOnly checks that the standby has the verdict, and takes the guest over when an operator says so.
func wantPromotionOnly(t *testing.T, b *harness, standby NodeID, verdict LeaseVerdict) {
	t.Helper()
	note, _ := last[DecisionExplanation](b, standby)
	if note.Verdict != verdict {
		t.Fatalf("got %+v, want the verdict %s:\n%s", note, verdict, &b.log)
	}
	for _, alarm := range b.core[standby].CurrentAlarms() {
		if strings.HasSuffix(alarm.Text, " yet") {
			t.Errorf("an alarm says to wait: %s", alarm.Text)
		}
	}

	b.feed(standby, Promote{ID: 9, Guest: "web", ConfirmPeerOff: true})
	b.run(time.Second)
	reply, _ := last[Reply](b, standby)
	if reply.ID != 9 || reply.Code != OK || b.disk[standby]["web"].Owner != standby {
		t.Errorf("the promotion is answered with %+v:\n%s", reply, &b.log)
	}
}

func TestWitnessCatchesUp(t *testing.T) {
	for name, miss := range missedChanges {
		t.Run(name, func(t *testing.T) {
			b := newHarness(t, ModeWitness)
			owner, standby := miss(b)
			loseOwnerAndRestartWitness(b, owner)

			if b.disk[standby]["web"].Owner != standby || b.disk[witness1]["web"].Owner != standby {
				t.Errorf("the guest has not failed over:\n%s", &b.log)
			}
		})
	}
}

func TestPromotionBesideAWitnessThatCannotCatchUp(t *testing.T) {
	for name, miss := range missedChanges {
		t.Run(name, func(t *testing.T) {
			b := newHarness(t, ModeWitness)
			b.isWitnessOlder = true
			owner, standby := miss(b)
			loseOwnerAndRestartWitness(b, owner)

			wantPromotionOnly(t, b, standby, WitnessDisagrees)
		})
	}
}

func TestWitnessKeepsAChangeThatTheStandbyHasMissed(t *testing.T) {
	for name, change := range map[string]Event{
		"stop":              SetRun{Guest: "web"},
		"end of protection": SetLevel{Guest: "web", Level: LevelNone},
	} {
		t.Run(name, func(t *testing.T) {
			b := newHarness(t, ModeWitness)
			b.addProtectedGuest()
			b.partition(nodeA, nodeB)
			b.feed(nodeA, change)
			loseOwnerAndRestartWitness(b, nodeA)

			wantPromotionOnly(t, b, nodeB, WitnessDisagrees)
		})
	}
}

func TestWitnessDoesNotCatchUpWithAFormerStandby(t *testing.T) {
	stored := GuestRecord{Guest: "web", Epoch: 1, Rev: 2, Owner: nodeA, Standby: "node-c", Arbiter: witness1, Run: true, Level: LevelRestart}
	w, err := NewWitness(WitnessSetup{Self: witness1, StartCount: 1, Timing: DefaultLeaseTiming(), Records: []GuestRecord{stored}})
	if err != nil {
		t.Fatal(err)
	}

	former := stored // from before the guest was removed, and restored under its ID
	former.Rev, former.Standby = 9, nodeB
	w.Step(Time(time.Minute), Received{Message: FailoverPreVote{From: nodeB, Boot: 1, Seq: 1, Guest: "web", Epoch: 2, Record: former}})
	if w.Records()[0] != stored {
		t.Errorf("the witness has stored %+v", w.Records())
	}
}

func TestUnansweredClaimIsNoDeadEnd(t *testing.T) {
	b := newHarness(t, ModeWitness)
	b.addProtectedGuest()
	b.stop(nodeA)
	b.storeFails[witness1] = true // it agrees, but cannot grant
	b.run(10 * time.Second)

	if b.disk[nodeB]["web"].Promised == 0 {
		t.Fatalf("the standby has promised nothing:\n%s", &b.log)
	}
	wantPromotionOnly(t, b, nodeB, NoWitness)
}

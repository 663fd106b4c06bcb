package ha

import (
	"testing"
	"time"
)

// switchOverKeepingCopy switches the guest over from A, whose agent then offers its disks as the replica.
func (b *harness) switchOverKeepingCopy() {
	b.feed(nodeA, Switchover{Guest: "web", KeepsCopy: true})
	b.feed(nodeA, StandbyReplicaReport{Guest: "web", Ready: true, Epoch: 2})
}

func TestSourceTakesTheGuestBack(t *testing.T) {
	for _, mode := range []TiebreakerMode{ModeWitness, ModeFence, ModePreferredNode} {
		for _, stage := range []string{"announced", "accepted", "outdated"} {
			b := newHarness(t, mode)
			if mode == ModePreferredNode {
				b.feed(nodeA, SetCluster{Cluster: ClusterConfig{Gen: 2, By: nodeA, Nodes: [2]NodeID{nodeA, nodeB}, Mode: mode, Bias: nodeA}})
			}
			b.addProtectedGuest()
			b.down[nodeB] = stage == "announced"
			if b.switchOverKeepingCopy(); stage == "outdated" {
				b.feed(nodeB, ReplicaState{Guest: "web", Epoch: 2})
			}
			if takeOver, ok := last[TakeOver](b, nodeB); ok != (stage != "announced") || ok && !takeOver.SourceInSync {
				t.Errorf("mode %s, %s: the destination gets %+v", mode, stage, takeOver)
			}
			b.stop(nodeB)
			b.run(10 * time.Second)
			if takeOver, _ := last[TakeOver](b, nodeA); (takeOver.Epoch == 3) != (stage != "outdated") {
				t.Errorf("mode %s, %s: the source gets %+v\n%s", mode, stage, takeOver, &b.log)
			}
		}
	}
}

// The destination misses the switchover and claims the same epoch, which the witness has stored with the source in sync.
func TestClaimOfASwitchedOverEpoch(t *testing.T) {
	b := newHarness(t, ModeWitness)
	b.addProtectedGuest()
	b.partition(nodeA, nodeB)
	b.partition(nodeB, witness1)
	b.switchOverKeepingCopy()
	b.stop(nodeA)
	promised := b.disk[nodeB]["web"]
	promised.Promised = 2
	b.disk[nodeB]["web"] = promised
	b.restart(nodeB)
	b.feed(nodeB, Received{Message: Ack{From: witness1, FromBoot: 1}})
	g := b.core[nodeB].find("web")
	b.feed(nodeB, Received{Message: OwnershipClaimReply{
		From: witness1, FromBoot: 1, Boot: 2, Seq: b.core[nodeB].seq, ID: g.cand.claimID, Guest: "web", Epoch: 2, OK: true, Record: b.disk[witness1]["web"],
	}})
	if takeOver, ok := last[TakeOver](b, nodeB); !ok || !takeOver.SourceInSync {
		t.Errorf("the destination gets %+v, although the source can still claim the guest", takeOver)
	}
}

// The source has fenced the destination and taken the guest back. Its announcement then reaches the rebooted destination.
func TestLateAnnouncementAfterAFence(t *testing.T) {
	b := newHarness(t, ModeFence)
	b.addProtectedGuest()
	b.partition(nodeA, nodeB)
	b.switchOverKeepingCopy()
	announcement, _ := last[Send](b, nodeA)
	b.stop(nodeB)
	b.run(10 * time.Second)
	b.restart(nodeB)
	b.feed(nodeB, Received{Message: announcement.Message})
	b.run(time.Second)
	if takeOver, ok := last[TakeOver](b, nodeB); ok || b.disk[nodeA]["web"].Epoch != 3 || b.disk[nodeB]["web"].Epoch != 2 {
		t.Errorf("the destination gets %+v\n%s", takeOver, &b.log)
	}
}

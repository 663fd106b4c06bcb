package ha

import (
	"testing"
	"time"

	"vmctl/ha/golden"
)

const second = time.Second

// TestDecisions runs short scenarios and compares every decision, and every reason for not
// deciding, with the golden logs in testdata.
func TestDecisions(t *testing.T) {
	for name, scenario := range map[string]struct {
		mode TiebreakerMode
		play func(b *harness)
	}{
		"power-cut": {ModeWitness, func(b *harness) {
			b.addProtectedGuest()
			b.stop(nodeA)
			b.run(4 * second)
			b.restart(nodeA)
			b.run(second)
			b.markInSync(nodeB, nodeA)
			b.run(second)
		}},
		"cable-cut": {ModeWitness, func(b *harness) {
			b.addProtectedGuest()
			b.partition(nodeA, nodeB)
			b.run(second)
			b.feed(nodeA, ReplicaState{Guest: "web", Epoch: 1})
			b.run(3 * second)
			b.reconnect(nodeA, nodeB)
			b.run(second)
			b.markInSync(nodeA, nodeB)
			b.run(second)
		}},
		"isolated-owner": {ModeWitness, func(b *harness) {
			b.addProtectedGuest()
			b.partition(nodeA, nodeB)
			b.partition(nodeA, witness1)
			b.run(4 * second)
			b.reconnect(nodeA, witness1)
			b.run(second)
		}},
		"outdated": {ModeWitness, func(b *harness) {
			b.addProtectedGuest()
			b.feed(nodeA, ReplicaState{Guest: "web", Epoch: 1})
			b.run(second)
			b.stop(nodeA)
			b.run(4 * second)
			b.feed(nodeB, Promote{ID: 2, Guest: "web", ConfirmPeerOff: true})
			b.feed(nodeB, Promote{ID: 3, Guest: "web", ConfirmPeerOff: true, AcceptOutdated: true})
			b.run(second)
		}},
		"outdated-at-witness-only": {ModeWitness, func(b *harness) {
			b.addProtectedGuest()
			b.partition(nodeA, nodeB)
			b.feed(nodeA, ReplicaState{Guest: "web", Epoch: 1})
			b.run(second)
			b.stop(nodeA)
			b.run(4 * second)
			b.feed(nodeB, Promote{ID: 2, Guest: "web", ConfirmPeerOff: true})
			b.run(second)
			b.feed(nodeB, Promote{ID: 3, Guest: "web", ConfirmPeerOff: true, AcceptOutdated: true})
			b.run(second)
		}},
		"no-tiebreaker": {ModeNone, func(b *harness) {
			b.addProtectedGuest()
			b.feed(nodeB, Promote{ID: 2, Guest: "web", ConfirmPeerOff: true})
			b.stop(nodeA)
			b.run(4 * second)
			b.feed(nodeB, Promote{ID: 3, Guest: "web"})
			b.feed(nodeB, Promote{ID: 4, Guest: "web", ConfirmPeerOff: true})
			b.run(second)
			b.restart(nodeA)
			b.run(second)
		}},
		"no-tiebreaker-cold-start": {ModeNone, func(b *harness) {
			b.addProtectedGuest()
			b.stop(nodeA)
			b.stop(nodeB)
			b.run(second)
			b.restart(nodeA)
			b.run(12 * second)
		}},
		"witness-lost-then-peer": {ModeWitness, func(b *harness) {
			b.addProtectedGuest()
			b.stop(witness1)
			b.run(4 * second)
			b.stop(nodeA)
			b.run(4 * second)
			b.feed(nodeB, Promote{ID: 2, Guest: "web", ConfirmPeerOff: true})
			b.run(second)
			b.restart(witness1)
			b.run(second)
		}},
		"owner-alone": {ModeWitness, func(b *harness) {
			b.addProtectedGuest()
			b.stop(witness1)
			b.stop(nodeB)
			b.run(4 * second)
			b.feed(nodeA, Promote{ID: 2, Guest: "web", ConfirmPeerOff: true})
			b.run(second)
			b.restart(witness1)
			b.run(second)
		}},
		"add-and-remove-witness": {ModeNone, func(b *harness) {
			b.addProtectedGuest()
			c := b.cluster[nodeA]
			c.Gen, c.By, c.Mode, c.Witness = 2, nodeB, ModeWitness, witness1
			b.feed(nodeB, SetCluster{ID: 2, Cluster: c})
			b.run(second)
			c.Gen, c.Mode, c.Witness = 3, ModeNone, ""
			b.feed(nodeB, SetCluster{ID: 3, Cluster: c})
			b.run(second)
			b.feed(nodeB, SetCluster{ID: 4, Cluster: c})
		}},
		"switchover": {ModeWitness, func(b *harness) {
			b.addProtectedGuest()
			b.feed(nodeA, Switchover{ID: 2, Guest: "web"})
			b.run(second)
			b.feed(nodeA, Switchover{ID: 3, Guest: "web"})
		}},
		"stop-and-remove": {ModeWitness, func(b *harness) {
			b.addProtectedGuest()
			b.feed(nodeB, SetRun{ID: 2, Guest: "web"})
			b.feed(nodeA, SetRun{ID: 3, Guest: "web"})
			b.run(second)
			b.stop(witness1)
			b.feed(nodeA, RemoveGuest{ID: 4, Guest: "web"})
			b.run(second)
			b.restart(witness1)
			b.run(second)
		}},
		"store-full-at-claim": {ModeWitness, func(b *harness) {
			b.addProtectedGuest()
			b.storeFails[nodeB] = true
			b.stop(nodeA)
			b.run(4 * second)
			b.storeFails[nodeB] = false
			b.run(second)
		}},
	} {
		t.Run(name, func(t *testing.T) { runGolden(t, name, scenario.mode, scenario.play) })
	}
}

// runGolden runs a scenario and compares its log with the golden file.
func runGolden(t *testing.T, name string, mode TiebreakerMode, play func(b *harness)) {
	b := newHarness(t, mode)
	play(b)
	golden.Compare(t, name+".golden", b.log.String())
}

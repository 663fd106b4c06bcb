package ha

import "testing"

// TestModes runs golden scenarios for the tiebreakers that need no third machine: fencing and bias.
func TestModes(t *testing.T) {
	for name, scenario := range map[string]struct {
		mode TiebreakerMode
		play func(b *harness)
	}{
		"fence-power-cut": {ModeFence, func(b *harness) {
			b.addProtectedGuest()
			b.stop(nodeA)
			b.run(9 * second)
			b.restart(nodeA)
			b.run(second)
		}},
		"fence-cable-cut": {ModeFence, func(b *harness) { // the owner fences first
			b.addProtectedGuest()
			b.partition(nodeA, nodeB)
			b.run(second)
			b.feed(nodeA, ReplicaState{Guest: "web", Epoch: 1})
			b.run(3 * second)
			b.restart(nodeB) // the cable is still cut
			b.run(15 * second)
			b.reconnect(nodeA, nodeB)
			b.run(second)
			b.markInSync(nodeA, nodeB)
			b.run(second)
		}},
		"fence-device-fails": {ModeFence, func(b *harness) {
			b.addProtectedGuest()
			b.fenceDevice = func(NodeID) string { return "the BMC does not respond" }
			b.stop(nodeA)
			b.run(12 * second)
			b.fenceDevice = func(NodeID) string { return "" }
			b.run(10 * second)
		}},
		"fence-device-fails-owner-back": {ModeFence, func(b *harness) { // the alarm clears when the peer returns
			b.addProtectedGuest()
			b.fenceDevice = func(NodeID) string { return "the BMC does not respond" }
			b.partition(nodeA, nodeB)
			b.run(9 * second)
			b.reconnect(nodeA, nodeB)
			b.run(second)
		}},
		"fence-owner-back-alone": {ModeFence, func(b *harness) { // A cannot know whether B took over
			b.addProtectedGuest()
			b.stop(nodeA)
			b.stop(nodeB)
			b.run(second)
			b.restart(nodeA)
			b.run(15 * second)
			b.feed(nodeA, Promote{ID: 2, Guest: "web", ConfirmPeerOff: true})
			b.run(second)
			b.restart(nodeB)
			b.run(second)
		}},
		"fence-outdated-owner-back-alone": {ModeFence, func(b *harness) { // B cannot have taken over
			b.addProtectedGuest()
			b.feed(nodeA, ReplicaState{Guest: "web", Epoch: 1})
			b.run(second)
			b.stop(nodeB)
			b.stop(nodeA)
			b.restart(nodeA)
			b.run(12 * second)
		}},
		"fence-none-and-back": {ModeNone, func(b *harness) {
			b.addProtectedGuest()
			c := b.cluster[nodeA]
			c.Gen, c.Mode = 2, ModeFence
			b.feed(nodeB, SetCluster{ID: 2, Cluster: c})
			b.run(second)
			c.Gen, c.Mode = 3, ModeNone
			b.feed(nodeB, SetCluster{ID: 3, Cluster: c})
			b.run(second)
		}},
		"bias-owner-dies": {ModePreferredNode, func(b *harness) {
			b.addProtectedGuest()
			b.stop(nodeA)
			b.run(4 * second)
			b.restart(nodeA)
			b.run(second)
		}},
		"bias-cable-cut": {ModePreferredNode, func(b *harness) {
			b.addProtectedGuest()
			b.partition(nodeA, nodeB)
			b.run(4 * second)
			b.reconnect(nodeA, nodeB)
			b.run(second)
		}},
		"bias-node-dies": {ModePreferredNode, func(b *harness) {
			b.addProtectedGuest()
			b.stop(nodeB)
			b.run(4 * second)
			b.feed(nodeA, Promote{ID: 2, Guest: "web", ConfirmPeerOff: true})
			b.run(second)
			b.partition(nodeA, nodeB)
			b.restart(nodeB) // B must not take over before it has seen A
			b.run(5 * second)
			b.reconnect(nodeA, nodeB)
			b.run(second)
		}},
		"bias-switchover": {ModePreferredNode, func(b *harness) {
			b.addProtectedGuest()
			b.feed(nodeA, Switchover{ID: 2, Guest: "web"})
			b.run(second)
			b.markInSync(nodeB, nodeA)
			b.run(second)
			b.feed(nodeB, Switchover{ID: 3, Guest: "web"})
			b.run(second)
			b.stop(nodeB)
			b.run(3 * second)
		}},
		"bias-from-witness": {ModeWitness, func(b *harness) {
			b.addProtectedGuest()
			c := b.cluster[nodeA]
			c.Gen, c.Mode, c.Witness, c.Bias = 2, ModePreferredNode, "", nodeB
			b.feed(nodeA, SetCluster{ID: 2, Cluster: c})
			b.run(second)
			b.stop(nodeA)
			b.run(4 * second)
		}},
	} {
		t.Run(name, func(t *testing.T) { runGolden(t, name, scenario.mode, scenario.play) })
	}
}

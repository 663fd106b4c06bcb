//go:build long

package faults

import (
	"fmt"
	"strings"
	"testing"

	"vmctl/node/e2e/lab"
)

// TestReplicaConvergesLong is TestReplicaConverges with more seeds and steps.
func TestReplicaConvergesLong(t *testing.T) {
	for seed := uint64(2); seed <= 9; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { convergeAtRandom(t, seed, 60) }) // the subtest closes its lab before the next seed
	}
}

// TestMissedResize checks that offline migration does not lose a resize when the peer's replica is
// marked in sync but still has the old size.
func TestMissedResize(t *testing.T) {
	regress(t, patientPair, []fault{
		{"a stopped guest is migrated to a peer that missed a resize", "the owner has other data", func(s *site) string {
			g := newModelGuest(s, "missed")
			g.stop()
			g.losePeer(false)
			g.resize(0, diskStep)
			g.migrate()
			g.resize(0, diskStep)
			return g.finish()
		}},
	})
}

// TestAgentKilledWhileUnprotecting checks that a new agent removes leftover disk mirrors. The agent
// is killed when the protection level is already none but the mirrors still run: the owner reaches
// no other voter, so it cannot mark the replica outdated.
func TestAgentKilledWhileUnprotecting(t *testing.T) {
	regress(t, patientPair, []fault{{"the mirrors stay", "resize disk", func(s *site) string {
		g := newModelGuest(s, "unprotected")
		s.must(s.A.Unplug(s.t.Context()))
		g.protect("none")
		s.restart(s.A, func() { s.must(s.A.Plug(s.t.Context())) })
		if wrong := s.within(settles, s.runs(s.A, g.name)); wrong != "" {
			return wrong
		}
		// The new agent reports the guest as running shortly before it holds the guest's lease.
		var wrong string
		s.within(settles, func() string {
			if wrong = works("vm", "disk", "resize", g.name, "disk0", "+1M")(s); strings.Contains(wrong, "confirms that this node may run") {
				return wrong
			}
			return ""
		})
		if wrong != "" {
			return wrong
		}
		g.disks[0].data = append(g.disks[0].data, make([]byte, diskStep)...)
		return g.converges()
	}}})
}

// TestUpgradeRepairsReplica checks that upgrading the peer repairs a replica that the latest
// release has broken.
func TestUpgradeRepairsReplica(t *testing.T) {
	release, err := lab.LatestRelease.Binary(t.Context(), "../../..")
	if err != nil {
		t.Fatal(err)
	}
	provoke(t, today, func(s *site) {
		s.A.Upgrade(release)
		s.B.Upgrade(release)
		patientPair(s)
	}, []fault{{what: "after a resize and an add", try: func(s *site) string {
		g := newModelGuest(s, "broken")
		g.losePeer(false)
		g.resize(0, diskStep)
		g.add("data", "raw", diskStep)
		g.regainPeer()
		broken := shows("another size", settles, "status")
		if said := broken(s); said != "" {
			return "the release has not broken the replica: " + strings.TrimSpace(said)
		}
		g.resize(0, diskStep)
		s.B.Upgrade(today)
		g.restartAgent(s.B)
		return g.converges()
	}}})
}

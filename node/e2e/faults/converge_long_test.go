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
		t.Run(fmt.Sprint(seed), func(t *testing.T) { convergeAtRandom(t, seed, 60) }) // each lab ends with its subtest
	}
}

// TestMissedResize: no resize is lost with a replica that is in sync, but smaller.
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

// TestAgentKilledWhileUnprotecting kills the agent when the level is none and the mirrors are
// still up: the owner cannot mark the replica outdated, because it reaches no other voter.
func TestAgentKilledWhileUnprotecting(t *testing.T) {
	regress(t, patientPair, []fault{{"the mirrors stay", "resize disk", func(s *site) string {
		g := newModelGuest(s, "unprotected")
		s.must(s.A.Unplug(s.t.Context()))
		g.protect("none")
		s.restart(s.A, func() { s.must(s.A.Plug(s.t.Context())) })
		if wrong := s.within(settles, s.runs(s.A, g.name)); wrong != "" {
			return wrong
		}
		// The new agent shows the guest as running a moment before it has a lease for it.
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

// TestUpgradeRepairsReplica has the release break a replica. Upgrading the peer must repair it.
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

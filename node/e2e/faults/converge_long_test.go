//go:build long

package faults

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"

	"vmctl/packaging/lab"
)

// TestReplicaConvergesLong is TestReplicaConverges with more seeds and steps.
func TestReplicaConvergesLong(t *testing.T) {
	for seed := uint64(2); seed <= 9; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { runRandomOperations(t, seed, 60) }) // the subtest closes its lab before the next seed
	}
}

// TestMissedResize checks that offline migration does not lose a resize when the peer's replica is
// marked in sync but still has the old size.
func TestMissedResize(t *testing.T) {
	regress(t, formWithRestartSafeLease, []fault{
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

// TestAgentKilledWhileUnprotecting checks that a restarted agent removes leftover disk mirrors. The
// test kills the agent when the protection level is already none but the mirrors still run. The
// owner stays in that state because it reaches neither peer nor witness, and so cannot mark the
// replica outdated.
func TestAgentKilledWhileUnprotecting(t *testing.T) {
	regress(t, formWithRestartSafeLease, []fault{{"the mirrors stay", "resize disk", func(s *site) string {
		g := newModelGuest(s, "unprotected")
		s.must(s.A.UnplugNetwork(s.t.Context()))

		// The command stores the level, and then waits for a confirmation until the lease expires.
		var command sync.WaitGroup
		defer command.Wait()
		command.Go(func() { _, _ = s.A.RunVmctl(s.t.Context(), "vm", "set", g.name, "--protection", "none") })
		s.must(lab.Eventually(s.t.Context(), settleTimeout, func() error {
			if !bytes.Contains(lab.ReadFileFrom(s.A.AgentLogPath(), 0), []byte("event=guest-changed")) {
				return errors.New("the level has not been stored")
			}
			return nil
		}))
		g.level = "none"

		s.restartAgent(s.A, func() { s.must(s.A.PlugNetwork(s.t.Context())) })
		if problem := s.eventually(settleTimeout, s.checkRunning(s.A, g.name)); problem != "" {
			return problem
		}
		// The new agent reports the guest as running shortly before it holds the guest's lease.
		var problem string
		s.eventually(settleTimeout, func() string {
			if problem = expectSuccess("vm", "disk", "resize", g.name, "disk0", "+1M")(s); strings.Contains(problem, "confirms that this node may run") {
				return problem
			}
			return ""
		})
		if problem != "" {
			return problem
		}
		g.disks[0].data = append(g.disks[0].data, make([]byte, diskStep)...)
		return g.checkConverged()
	}}})
}

// TestUpgradeRepairsReplica checks that upgrading the peer repairs a replica that the latest
// release has broken.
func TestUpgradeRepairsReplica(t *testing.T) {
	release, err := lab.SecondRelease.BuildVmctl(t.Context(), "../../..")
	if err != nil {
		t.Fatal(err)
	}
	runFaults(t, currentBinary, func(s *site) {
		s.A.SetAgentBinary(release)
		s.B.SetAgentBinary(release)
		formWithRestartSafeLease(s)
	}, []fault{{name: "after a resize and an add", reproduce: func(s *site) string {
		g := newModelGuest(s, "broken")
		g.losePeer(false)
		g.resize(0, diskStep)
		g.add("data", "raw", diskStep)
		g.regainPeer()
		broken := expectOutputWithin("another size", settleTimeout, "status")
		if out := broken(s); out != "" {
			return "the release has not broken the replica: " + strings.TrimSpace(out)
		}
		g.resize(0, diskStep)
		s.B.SetAgentBinary(currentBinary)
		g.killAndRestartAgent(s.B)
		return g.checkConverged()
	}}})
}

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
	runFaults(t, formWithRestartSafeLease, []fault{
		{"a stopped guest is migrated to a peer that missed a resize", func(s *site) string {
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
	runFaults(t, formWithRestartSafeLease, []fault{{"the mirrors stay", func(s *site) string {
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

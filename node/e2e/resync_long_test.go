//go:build long

package e2e

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/vm"
)

// TestAgentDownBeyondReconnectDelay keeps the owner's agent down until QEMU stops waiting for it.
// The guest's writes then bypass the mirrors, but QEMU's dirty bitmap records them, so the resync
// must still be partial.
func TestAgentDownBeyondReconnectDelay(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID)
	b.must(b.Partition(t.Context(), b.A, b.B))
	b.waitForUnreplicatedWrites(0)
	b.killAgent(b.A)
	time.Sleep((vm.MirrorReconnectSeconds+vm.ActivityLogReconnectSeconds)*time.Second + 3*time.Second) // the length of the outage is what is tested
	b.must(b.A.StartAgent(t.Context()))
	b.must(b.HealFaults(t.Context()))
	if v := b.expectResync("after QEMU's reconnect delay", api.ResyncPartial); v.PID != pid {
		t.Errorf("QEMU's PID is %d, was %d", v.PID, pid)
	}
	if log := string(b.logOf(b.A)); !strings.Contains(log, "mirror job is") {
		t.Errorf("the agent did not find a failed mirror job:\n%s", log)
	}
}

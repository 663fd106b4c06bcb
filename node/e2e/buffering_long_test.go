//go:build long

package e2e

import (
	"errors"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestBufferingWithoutPeer partitions a guest with output buffering from its peer. Output must
// resume once the replica is outdated or, with --degraded=hold, only when the peer is back. Killing
// the agent blocks output until the next agent runs.
func TestBufferingWithoutPeer(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.onReset("vm", "set", lab.GuestName, "--protection", "resume", "--degraded", "run")
	set := func(args ...string) {
		_, err := b.A.RunVmctl(t.Context(), append([]string{"vm", "set", lab.GuestName}, args...)...)
		b.must(err)
		b.waitSynced(b.A)
	}
	set("--protection", "ft")
	last, _, _ := b.recorder.LastGuestStatus()
	b.killAgent(b.A)
	b.must(b.A.StartAgent(t.Context()))
	b.waitForProgress(last)
	b.waitSynced(b.A)

	b.must(b.Partition(t.Context(), b.A, b.B))
	b.waitForAlarm(b.A, "unprotected", true)
	last, _, _ = b.recorder.LastGuestStatus()
	b.waitForProgress(last)
	b.must(b.HealFaults(t.Context()))
	b.waitSynced(b.A)

	set("--degraded", "hold")
	b.must(b.Partition(t.Context(), b.A, b.B))
	b.waitForAlarm(b.A, "unprotected", true)
	before := b.recorder.GuestDatagramCount()
	time.Sleep(3 * time.Second) // only waiting can show that nothing arrives
	if received := b.recorder.GuestDatagramCount() - before; received > 0 {
		t.Errorf("%d records left the host without being replicated to the peer", received)
	}
	b.must(b.HealFaults(t.Context()))
	b.waitSynced(b.A)
	last, _, _ = b.recorder.LastGuestStatus()
	b.waitForProgress(last)
}

// TestBufferingOverheadReport checks that `vmctl ft measure` reports the overhead of output buffering
// and leaves the guest's protection unchanged.
func TestBufferingOverheadReport(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	out, err := b.A.RunVmctl(t.Context(), "ft", "measure", lab.GuestName, "--duration", "12s")
	b.must(err)
	t.Log(out)
	for _, want := range []string{"checkpoints per second", "guest traffic sent", "added latency", "Use "} {
		if !strings.Contains(out, want) {
			t.Errorf("no %q", want)
		}
	}
	_, err = b.A.WaitForGuestState(t.Context(), 10*time.Second, func(v api.VM) error {
		if v.Protection.Output != nil {
			return errors.New("its output is still held")
		}
		return lab.ReplicaSynced(v)
	})
	b.must(err)
	last, _, _ := b.recorder.LastGuestStatus()
	b.waitForProgress(last)
}

//go:build long

package e2e

import (
	"context"
	"strings"
	"testing"
	"time"

	"vmctl/node/task"
	"vmctl/packaging/lab"
)

func (b *testbed) expectOutput(h *lab.Host, command, text string) {
	b.t.Helper()
	out, err := h.RunVmctl(b.t.Context(), strings.Fields(command)...)
	if err != nil || !strings.Contains(out, text) {
		b.t.Fatalf("%s: want %q: %v: %s", command, text, err, out)
	}
}

// expectGuestOn waits until the guest works on a host, and checks how often it has booted in this test.
func (b *testbed) expectGuestOn(h *lab.Host, since time.Time, boots int) {
	b.t.Helper()
	_, err := b.recorder.WaitForGuestRunningOn(b.t.Context(), h.Name, since, time.Minute)
	b.must(err)

	status, err := b.WaitForGuestResponse(b.t.Context(), time.Minute)
	b.must(err)
	if int(status.Boots-b.initial.Boots) != boots || status.Broken {
		b.t.Fatalf("want %d boots on intact disks: first %+v, now %+v", boots, b.initial, status)
	}
}

// TestHostRebootKeepsRestartGuestRunning checks that a guest without checkpoints leaves and fails back with its memory.
func TestHostRebootKeepsRestartGuestRunning(t *testing.T) {
	b := newTestbed(t, "--protection", "restart", "--failback", "when-synced", "--failback-delay", "1")
	b.waitSynced(b.A)

	began := time.Now()
	b.expectOutput(b.A, "node shutdown", "continues on "+b.B.Name)
	b.waitForAgentExit(b.A)
	b.expectGuestOn(b.B, began, 0)

	b.must(b.A.PowerCut(t.Context()))
	began = time.Now()
	b.must(b.A.PowerOn(t.Context()))
	b.expectGuestOn(b.A, began, 0)
	b.waitForEvent(b.B, "failback-done")
}

// TestRebootAndClusterShutdown reboots a guest and shuts its pair down. Then only the partner returns.
func TestRebootAndClusterShutdown(t *testing.T) {
	b := newTestbed(t, "--protection", "resume")
	b.waitSynced(b.A)
	b.expectOutput(b.B, "vm reboot "+lab.GuestName, "is running on "+b.A.Name)
	status, err := b.WaitForGuestResponse(t.Context(), time.Minute)
	if err != nil || status.Boots != b.initial.Boots+1 {
		t.Fatalf("after the reboot: %+v, %v", status, err)
	}
	b.waitSynced(b.A)

	b.expectOutput(b.B, "cluster shutdown", "is off; its replica on "+b.B.Name+" is in sync")
	for _, h := range b.Nodes() {
		b.waitForAgentExit(h)
		b.must(h.PowerCut(t.Context()))
	}
	b.must(b.Witness.PowerCut(t.Context()))

	began := time.Now()
	b.must(b.Witness.PowerOn(t.Context()))
	b.must(b.B.PowerOn(t.Context()))
	b.expectGuestOn(b.B, began, 2)

	b.must(b.A.PowerOn(t.Context()))
	b.waitSynced(b.B)
}

// TestFullPoolFailsOver checks that a guest that is paused for lack of space boots on its partner.
func TestFullPoolFailsOver(t *testing.T) {
	b := disposableTestbed(t, resumeLab)
	b.expectOutput(b.A, "vm set "+lab.GuestName+" --protection restart", "")
	b.must(b.A.AppendAgentConfig("disk-timeout: 5s"))
	b.restartAgent(b.A)
	b.waitSynced(b.A)

	began := time.Now()
	b.must(b.A.FillStateDir())
	b.expectGuestOn(b.B, began, 1)

	b.must(b.A.RemoveFillerFiles())
	b.waitForEvent(b.A, "disk-failover")
	b.waitSynced(b.B)
	b.waitForAlarm(b.A, "disk-error", false)
}

// TestNearlyFullPoolMigrates checks that a guest leaves with its memory, and stays away while the pool is so full.
func TestNearlyFullPoolMigrates(t *testing.T) {
	// The lab is new, because an uplink that an earlier test has unplugged would put off the failback for a minute.
	b := disposableTestbed(t, &labKind{prepare: prepareFaults, flags: resumeLab.flags})
	b.expectOutput(b.A, "vm set "+lab.GuestName+" --failback when-synced --failback-delay 1", "")
	b.waitSynced(b.A)

	began := time.Now()
	b.must(b.A.FillStateDirExcept(12 << 20))
	b.expectGuestOn(b.B, began, 0)
	b.waitForEvent(b.A, "guest-migrated")
	b.waitForEvent(b.B, "failback-failed")
}

// cutOwnerWhen runs a command on host A, and cuts its power as soon as isDue.
func (b *testbed) cutOwnerWhen(command string, isDue func() bool) {
	b.t.Helper()
	defer task.Start(b.t.Context(), func(ctx context.Context) { _, _ = b.A.RunVmctl(ctx, strings.Fields(command)...) })()

	for began := time.Now(); !isDue(); time.Sleep(time.Millisecond) {
		if time.Since(began) > 30*time.Second {
			b.t.Fatalf("%s has not reached the step to interrupt", command)
		}
	}
	b.must(b.A.PowerCut(b.t.Context()))
}

// TestPartnerCompletesReboot cuts the power while the guest is marked as stopped for its pending changes.
func TestPartnerCompletesReboot(t *testing.T) {
	b := newTestbed(t, "--protection", "restart")
	b.expectOutput(b.A, "vm set "+lab.GuestName+" --pending --display vnc", "")
	b.waitSynced(b.A)

	b.cutOwnerWhen("vm reboot "+lab.GuestName, func() bool {
		v, err := b.A.GetTestGuest(t.Context())
		return err == nil && !v.Run
	})
	b.expectGuestOn(b.B, time.Now(), 1)

	events, err := b.B.RunVmctl(t.Context(), "events")
	b.must(err)
	t.Log("the cut has hit the stopped guest:", strings.Contains(events, "it was being rebooted"))
}

// TestPartnerCompletesClusterShutdown cuts the power of the node that leads the shutdown.
func TestPartnerCompletesClusterShutdown(t *testing.T) {
	b := newTestbed(t, "--protection", "restart")
	b.waitSynced(b.A)

	b.cutOwnerWhen("cluster shutdown", func() bool {
		events, _ := b.B.RunVmctl(t.Context(), "events")
		return strings.Contains(events, "the cluster shuts down")
	})
	b.waitForAgentExit(b.B)

	b.must(b.B.PowerCut(t.Context()))
	began := time.Now()
	b.must(b.B.PowerOn(t.Context()))
	b.expectGuestOn(b.B, began, 1)
	b.expectOutput(b.B, "events", "in place of node "+b.A.Name)
}

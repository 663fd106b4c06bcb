//go:build long

package e2e

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/packaging/testguest"
)

// waitForEvent waits until a host has logged an event of this kind since the test began. It reads
// the event log rather than the webhook: an agent does not send the same non-alarm event twice
// within half a minute, and the previous test may have caused that event too.
func (b *testbed) waitForEvent(h *lab.Host, kind string) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), 20*time.Second, func() error {
		missing := errors.New(h.Name + " has no event " + kind)
		err := h.API().Events(b.t.Context(), api.EventFilter{Since: b.began}, func(e api.Event) error {
			if e.Kind == kind {
				missing = nil
			}
			return nil
		})
		return errors.Join(err, missing)
	}))
}

// TestAgentTerminated terminates the owner's agent with SIGTERM, as an upgrade does. The guest must
// keep running on the same host.
func TestAgentTerminated(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	before := b.waitSynced(b.A)
	b.must(b.A.SignalAgent(syscall.SIGTERM))
	b.waitForAgentExit(b.A)
	b.must(b.A.StartAgent(t.Context()))
	v := b.waitSynced(b.A)
	if v.PID != before.PID || v.Epoch != before.Epoch || len(b.recorder.GuestRunPeriods()) != 1 {
		t.Errorf("the guest was disturbed: PID %d, now %d, epoch %d, %+v", before.PID, v.PID, v.Epoch, b.recorder.GuestRunPeriods())
	}
}

// TestNodeShutdown checks a planned shutdown. The guest must switch over to the peer first, no work
// may be lost, and no failure may be reported.
func TestNodeShutdown(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	v := b.waitSynced(b.A)
	b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
		if len(b.recorder.GuestRunPeriods()) == 0 {
			return errors.New("the guest has not said a word yet")
		}
		return nil
	}))
	began := time.Now()
	out, err := b.A.RunVmctl(t.Context(), "node", "shutdown")
	b.must(err)
	if !strings.Contains(out, "continues on "+b.B.Name) {
		t.Error(out)
	}
	b.waitForAgentExit(b.A)
	if pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID); pid != 0 {
		t.Errorf("a still has a QEMU, process %d", pid)
	}
	runPeriod := b.expectResumed(b.B, began)
	runPeriods := b.recorder.GuestRunPeriods()
	if before := runPeriods[len(runPeriods)-2]; runPeriod.FirstStep <= before.LastStep {
		t.Errorf("work was lost or repeated: counter %d on a, %d on b", before.LastStep, runPeriod.FirstStep)
	}
	b.must(b.A.PowerCut(t.Context()))
	b.waitForNotification(b.B, "peer-off", "on")
	b.waitForEvent(b.B, "peer-away")
	b.must(b.A.PowerOn(t.Context()))
	if now := b.waitSynced(b.B); now.Epoch != v.Epoch+1 {
		t.Errorf("epoch %d after %d", now.Epoch, v.Epoch)
	}
	b.waitForNotification(b.B, "peer-off", "off")
	if n := b.webhook.CountNotifications(b.B, "resync-failing", "on"); n != 0 {
		t.Error("resync-failing was raised for a peer that was shut down")
	}
	if n := b.webhook.CountNotifications(b.B, "peer-lost", "on"); n != 0 {
		t.Errorf("a planned shutdown was notified as a failure %d times", n)
	}
}

// TestNodeShutdownUnprotected checks that a guest that cannot go to the peer is shut down cleanly
// and starts again with the node.
func TestNodeShutdownUnprotected(t *testing.T) {
	b := sharedTestbed(t, restartLab)
	_, err := b.A.RunVmctl(t.Context(), "vm", "set", lab.GuestName, "--protection", "none")
	b.must(err)
	b.onReset("vm", "set", lab.GuestName, "--protection", "restart")
	b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
		if v, err := b.A.GetTestGuest(t.Context()); err != nil || v.Protection.Level != "none" || v.Replica != nil {
			return fmt.Errorf("it is still protected: %+v, replica %+v, %w", v.Protection, v.Replica, err)
		}
		return nil
	}))
	_, err = b.B.RunVmctl(t.Context(), "node", "maintenance", "on")
	b.must(err)
	out, err := b.A.RunVmctl(t.Context(), "node", "shutdown")
	b.must(err)
	if !strings.Contains(out, "was stopped: guest; node "+b.B.Name+" does not accept guests") {
		t.Error(out)
	}
	_, err = b.B.RunVmctl(t.Context(), "node", "maintenance", "off")
	b.must(err)
	b.waitForAgentExit(b.A)
	report, err := b.A.VerifyStoppedGuestDisks(t.Context(), b.vm.UUID)
	b.must(err)
	t.Log("disk:", report)
	began := time.Now()
	b.must(b.A.StartAgent(t.Context()))
	_, err = b.recorder.WaitForGuestRunningOn(t.Context(), b.A.Name, began, time.Minute)
	b.must(err)
	status, err := b.WaitForGuestResponse(t.Context(), 10*time.Second)
	b.must(err)
	if status.Boots != b.initial.Boots+1 || status.Broken {
		t.Errorf("first %+v, after the shutdown %+v", b.initial, status)
	}
}

// TestMaintenanceSurvivesReboot checks that a host in maintenance can go down and return without a
// failure alarm, and is then still in maintenance. That host must still take over when its peer
// dies, because no other host can. The test first restarts the agent of host b, to reset the rate
// limit of the peer-away event.
func TestMaintenanceSurvivesReboot(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.killAgent(b.B)
	b.must(b.B.StartAgent(t.Context()))
	b.waitSynced(b.A)
	began := time.Now()
	_, err := b.A.RunVmctl(t.Context(), "node", "maintenance", "on")
	b.must(err)
	b.onReset("node", "maintenance", "off") // runs on the owner, which is host a again at the end
	b.expectResumed(b.B, began)
	b.waitSynced(b.B)
	b.powerCut(b.A)
	b.waitForEvent(b.B, "peer-away")
	if kinds := strings.Join(b.activeAlarms(b.B), " "); !strings.Contains(kinds, "peer-maintenance") || strings.Contains(kinds, "peer-lost") {
		t.Errorf("b shows %s", kinds)
	}
	b.must(b.A.PowerOn(t.Context()))
	b.waitSynced(b.B)
	if n := b.webhook.CountNotifications(b.B, "peer-lost", "on"); n != 0 {
		t.Errorf("maintenance was notified as a failure %d times", n)
	}
	_, err = b.B.RunVmctl(t.Context(), "node", "maintenance", "on") // no host is left to drain to
	if err == nil || !strings.Contains(err.Error(), "stay") {
		t.Errorf("switchover to a node in maintenance: %v", err)
	}
	_, err = b.B.RunVmctl(t.Context(), "node", "maintenance", "off")
	b.must(err)
	why, err := b.A.RunVmctl(t.Context(), "ha", "why", lab.GuestName)
	b.must(err)
	if !strings.Contains(why, "this node is in maintenance") || !strings.Contains(why, "would still fail over to it") {
		t.Errorf("a does not explain that a failover to it is still possible: %s", why)
	}
	b.waitForAlarm(b.B, "rpo-exceeded", false) // after the power cut, a new agent would need 30 s to clear the alarm
	b.waitSynced(b.B)
	cut := b.powerCut(b.B)
	b.expectResumed(b.A, cut)
}

// waitUntilAheadOfCheckpoint waits until the guest on host A has written for about a second since
// its last checkpoint. With a long checkpoint interval, the next checkpoint is then not imminent.
func (b *testbed) waitUntilAheadOfCheckpoint() {
	b.t.Helper()
	var sequence, counterAtCheckpoint uint64
	b.must(lab.Eventually(b.t.Context(), time.Minute, func() error {
		v, err := b.A.GetTestGuest(b.t.Context())
		if err != nil {
			return err
		}
		now, _, _ := b.recorder.LastGuestStatus()
		if v.Replica == nil || v.Replica.State != "synced" || v.Checkpoint == nil {
			return errors.New("not in sync")
		}
		if v.Checkpoint.Sequence != sequence {
			sequence, counterAtCheckpoint = v.Checkpoint.Sequence, now.Counter
		}
		if now.Counter < counterAtCheckpoint+10 {
			return fmt.Errorf("%d records since checkpoint %d", now.Counter-counterAtCheckpoint, sequence)
		}
		b.lastSynced = v
		return nil
	}))
}

// TestRejoin follows a former owner that returns after a failover. Its epoch must be rejected, its
// diverged disks must be retained for export and removal, and it must become the secondary.
func TestRejoin(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	_, err := b.A.RunVmctl(t.Context(), "vm", "set", lab.GuestName, "--interval", "5")
	b.must(err)
	b.onReset("vm", "set", lab.GuestName, "--interval", fmt.Sprint(b.vm.Protection.IntervalSeconds))
	b.flushNotifications(b.A)
	b.waitUntilAheadOfCheckpoint()
	cut := time.Now()
	b.must(b.A.PowerCut(t.Context()))
	before, _, _ := b.recorder.LastGuestStatus()
	runPeriod := b.expectResumed(b.B, cut)
	if runPeriod.FirstStep > before.Counter {
		t.Fatalf("nothing diverged: counter %d on a, from %d on b; the test shows nothing", before.Counter, runPeriod.FirstStep)
	}
	b.must(b.A.PowerOn(t.Context()))
	v := b.waitSynced(b.B)
	if v.Owner != b.B.Name || v.Epoch != b.vm.Epoch+1 {
		t.Errorf("owner %s, epoch %d", v.Owner, v.Epoch)
	}
	b.expectEvent(b.A, "disks-kept")
	b.must(lab.Eventually(t.Context(), 20*time.Second, func() (err error) {
		if v, err = b.B.GetTestGuest(t.Context()); err == nil && len(v.Kept) != 1 {
			err = errors.New("b does not show what a keeps")
		}
		return err
	}))
	diverged := v.Kept[0]
	if diverged.Node != b.A.Name || diverged.Epoch != b.vm.Epoch || diverged.Bytes == 0 || !diverged.ReplicaComplete {
		t.Errorf("kept: %+v", diverged)
	}
	exported := t.TempDir()
	_, err = b.A.RunVmctl(t.Context(), "vm", "diverged", lab.GuestName, "--export", fmt.Sprint(diverged.Epoch), "--to", exported)
	b.must(err)
	report, err := testguest.VerifyDisk(t.Context(), filepath.Join(exported, fmt.Sprintf("%s-disk0-epoch-%d.raw", lab.GuestName, diverged.Epoch)))
	b.must(err)
	t.Logf("a wrote up to counter %d, b resumed from %d; diverged disk: %s", before.Counter, runPeriod.FirstStep, report)
	var counter uint64
	if i := strings.Index(report, "(counter "); i < 0 {
		t.Error("no counter in the report")
	} else if _, err := fmt.Sscanf(report[i:], "(counter %d,", &counter); err != nil {
		t.Error(err)
	}
	if counter < runPeriod.FirstStep {
		t.Errorf("the diverged disk has records only up to counter %d: a's unreplicated writes from %d on are lost", counter, runPeriod.FirstStep)
	}
	out, err := b.B.RunVmctl(t.Context(), "vm", "diverged", lab.GuestName, "--rm", fmt.Sprint(diverged.Epoch))
	b.must(err)
	if _, err := os.Stat(diverged.Path); !os.IsNotExist(err) {
		t.Errorf("%s: %v", out, err)
	}
	b.expectEvent(b.A, "kept-removed")
	if v, err = b.B.GetTestGuest(t.Context()); err != nil || len(v.Kept) != 0 {
		t.Errorf("%+v, %v", v.Kept, err)
	}
}

// TestPackageRemoved checks that removing the package from the owner first switches the guest over
// to the peer.
func TestPackageRemoved(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.waitSynced(b.A)
	began := time.Now()
	t.Log(b.runPrerm(b.A))
	b.waitForAgentExit(b.A)
	if pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID); pid != 0 {
		t.Errorf("a still has a QEMU, process %d", pid)
	}
	b.expectResumed(b.B, began)
}

// runPrerm runs the Debian package's prerm script for a host and returns its output.
func (b *testbed) runPrerm(h *lab.Host) string {
	b.t.Helper()
	bin := b.t.TempDir()
	for name, script := range map[string]string{
		"vmctl":     fmt.Sprintf("exec %s --socket %s \"$@\"", binary, h.APISocket()),
		"systemctl": ":",
	} {
		b.must(os.WriteFile(filepath.Join(bin, name), []byte("#!/bin/sh\n"+script+"\n"), 0o755))
	}
	const script = "../../packaging/package/scripts/deb-prerm"
	// A PID namespace hides the processes of the other hosts from the script.
	cmd := exec.CommandContext(b.t.Context(), "unshare", "--fork", "--pid", "--mount-proc", "sh", script, "remove")
	cmd.Env = append(os.Environ(), "PATH="+bin+":"+os.Getenv("PATH"))
	out, err := cmd.CombinedOutput()
	if err != nil {
		b.t.Fatalf("the package cannot be removed: %v: %s", err, out)
	}
	return string(out)
}

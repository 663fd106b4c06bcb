//go:build long

package e2e

import (
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestPeerSilent suspends the peer's agent with SIGSTOP, which leaves its connections open. Once
// replication has timed out, the replica must be outdated and the guest's writes must continue. The
// replica must be resynced when the peer is back.
func TestPeerSilent(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.must(b.B.SignalAgent(syscall.SIGSTOP))
	before, _, _ := b.recorder.LastGuestStatus()
	_, err := b.A.WaitForGuestState(t.Context(), 20*time.Second, func(v api.VM) error {
		if v.Replica == nil || v.Replica.State == "synced" {
			return errors.New("the replica still counts")
		}
		return nil
	})
	b.must(err)
	b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
		// Each step of the guest's work waits for a disk write.
		if now, _, _ := b.recorder.LastGuestStatus(); now.Counter < before.Counter+3*lab.WorkloadStepsPerSecond {
			return fmt.Errorf("the guest stands still: counter %d, then %d", before.Counter, now.Counter)
		}
		return nil
	}))
	b.must(b.B.SignalAgent(syscall.SIGCONT))
	b.waitSynced(b.A)
	cut := b.powerCut(b.A)
	b.expectResumed(b.B, cut)
}

// TestOutdatedIsNotPromoted cuts replication and later the owner's power. The peer's replica lacks
// acknowledged writes and must not be promoted.
func TestOutdatedIsNotPromoted(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.must(b.Partition(t.Context(), b.A, b.B))
	b.waitForAlarm(b.A, "unprotected", true)
	b.powerCut(b.A)
	b.expectNoFailover()
	why, err := b.B.RunVmctl(t.Context(), "ha", "why", lab.GuestName)
	b.must(err)
	if !strings.Contains(why, "lacks acknowledged writes") {
		t.Errorf("b does not report the reason: %s", why)
	}
	b.must(b.HealFaults(t.Context()))
	back := time.Now()
	b.must(b.A.PowerOn(t.Context()))
	runPeriod, err := b.recorder.WaitForGuestRunningOn(t.Context(), b.A.Name, back, time.Minute)
	b.must(err)
	if runPeriod.BootID == b.initial.Token {
		t.Error("the guest still has its memory, want a reboot")
	}
	b.waitSynced(b.A)
}

// expectStaysStopped cuts the power of a stopped guest's owner, and checks that the peer does not
// start the guest.
func (b *testbed) expectStaysStopped() {
	b.t.Helper()
	b.powerCut(b.A)
	b.expectNoFailover()
}

// TestPausedStaysPaused checks that the user's last pause or unpause command survives a failover,
// even if the last checkpoint predates the command.
func TestPausedStaysPaused(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	pause := func(on *lab.Host, verb string) time.Time {
		_, err := on.RunVmctl(t.Context(), "vm", verb, lab.GuestName)
		b.must(err)
		return time.Now()
	}
	b.waitForPausedCheckpoint(b.A, pause(b.A, "pause"))
	b.killAgent(b.A) // the guard must not unpause the guest either
	b.must(b.A.StartAgent(t.Context()))
	b.waitForPausedCheckpoint(b.A, time.Now())
	b.flushNotifications(b.A)
	pause(b.A, "unpause") // the last checkpoint is of a paused guest
	cut := time.Now()
	b.must(b.A.PowerCut(t.Context()))
	b.expectResumed(b.B, cut)

	b.verifyDisksAtRest(b.A)
	b.must(b.A.PowerOn(t.Context()))
	b.waitSynced(b.B)
	b.flushNotifications(b.B)
	pause(b.B, "pause") // the last checkpoint is of a running guest
	b.must(b.B.PowerCut(t.Context()))
	_, err := b.A.WaitForGuestState(t.Context(), 30*time.Second, func(v api.VM) error {
		if v.Owner != b.A.Name || v.State != "paused" {
			return fmt.Errorf("on %s it is %s", v.Owner, v.State)
		}
		return nil
	})
	b.must(err)
	b.expectResumed(b.A, pause(b.A, "unpause"))
}

// TestManualPromotion checks that without a witness there is no automatic failover, and that a
// manual promotion requires --confirm-peer-off.
func TestManualPromotion(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	_, err := b.A.RunVmctl(t.Context(), "witness", "remove")
	b.must(err)
	b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
		status, err := b.A.API().HA(t.Context())
		if err == nil && status.Guests[0].Lease != nil && status.Guests[0].Lease.Required {
			err = errors.New("the guest still needs a lease")
		}
		return err
	}))
	b.waitSynced(b.A)
	cut := b.powerCut(b.A)
	b.expectNoFailover()
	_, err = b.B.RunVmctl(t.Context(), "ha", "promote", lab.GuestName)
	var exit *exec.ExitError
	if !errors.As(err, &exit) || exit.ExitCode() != 6 {
		t.Errorf("without the operator's confirmation: %v", err)
	}
	_, err = b.B.RunVmctl(t.Context(), "ha", "promote", lab.GuestName, "--confirm-peer-off")
	b.must(err)
	b.expectResumed(b.B, cut)
	b.must(b.A.PowerOn(t.Context()))
	b.waitSynced(b.B)
	b.restoreWitness()
}

// TestSwitchoverWithStoppedGuard suspends the guard with SIGSTOP before a switchover. The guest
// must stay on its owner. After SIGCONT the guard handles an abandoned pause request, of the switchover
// or of a checkpoint that came first, and the guest must then be protected as before.
func TestSwitchoverWithStoppedGuard(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	v := b.waitSynced(b.A)
	guard, err := lab.ParentPID(v.PID)
	b.must(err)
	b.must(lab.SignalProcess(guard, syscall.SIGSTOP))
	out, err := b.A.RunVmctl(t.Context(), "node", "maintenance", "on")
	b.must(lab.SignalProcess(guard, syscall.SIGCONT))
	if err == nil || !strings.Contains(out, "STAYS") {
		t.Errorf("%s, %v", out, err)
	}
	if !strings.Contains(string(b.logOf(b.A)), "pause-begin") {
		t.Errorf("nothing has asked the stopped guard for a pause: %s", out)
	}
	_, err = b.A.RunVmctl(t.Context(), "node", "maintenance", "off")
	b.must(err)
	if now := b.waitSynced(b.A); now.PID != v.PID || now.Epoch != v.Epoch {
		t.Errorf("process %d, epoch %d; before %d, %d", now.PID, now.Epoch, v.PID, v.Epoch)
	}
}

// TestReplicaOutlivesQEMU checks that a guest shutdown leaves the replica in sync, even if the
// guard is late to report that QEMU has exited. Otherwise a switchover that shuts the guest down
// would leave the guest on its old owner.
func TestReplicaOutlivesQEMU(t *testing.T) {
	b := disposableTestbed(t, restartLab)
	guard, err := lab.ParentPID(b.A.ActiveQEMUPID(t.Context(), b.vm.UUID))
	b.must(err)
	b.must(lab.SignalProcess(guard, syscall.SIGSTOP))
	_, err = b.A.RunVmctl(t.Context(), "vm", "stop", lab.GuestName, "--timeout", "20s")
	b.must(err)
	b.must(lab.SignalProcess(guard, syscall.SIGCONT))
	b.must(b.A.API().Events(t.Context(), api.EventFilter{VM: lab.GuestName, Since: b.began}, func(e api.Event) error {
		if e.Kind == "replication-lost" {
			t.Error(e.Message)
		}
		return nil
	}))
}

// TestMaintenanceAtRestartLevel checks that draining preserves the memory and all disk records of a
// guest whose protection covers only its disks.
func TestMaintenanceAtRestartLevel(t *testing.T) {
	b := sharedTestbed(t, restartLab)
	b.waitSynced(b.A)
	began := time.Now()
	_, err := b.A.RunVmctl(t.Context(), "node", "maintenance", "on")
	b.must(err)
	runPeriod, err := b.recorder.WaitForGuestRunningOn(t.Context(), b.B.Name, began, time.Minute)
	b.must(err)
	guestStatus, err := b.WaitForGuestResponse(t.Context(), 10*time.Second)
	b.must(err)
	if runPeriod.BootID != b.initial.Token || guestStatus.Boots != b.initial.Boots || guestStatus.Broken {
		t.Errorf("first %+v, on b %+v", b.initial, guestStatus)
	}
	b.waitSynced(b.B)
	b.expectPartialResync(b.A, b.B, began)
	_, err = b.A.RunVmctl(t.Context(), "node", "maintenance", "off")
	b.must(err)
}

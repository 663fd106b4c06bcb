//go:build long

package e2e

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestPowerCutWithoutStandby checks that a guest with its standby disabled fails over into a newly
// started QEMU.
func TestPowerCutWithoutStandby(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.disableStandby()
	v := b.waitSynced(b.A)
	if v.Replica.Standby != api.StandbyOff || b.B.QEMUPID(t.Context(), b.vm.UUID) != 0 {
		t.Errorf("a standby runs although it is disabled: %+v", v.Replica)
	}
	cut := b.powerCut(b.A)
	b.expectResumed(b.B, cut)
	if text := b.lastEventMessage(b.B, "guest-resumed"); !strings.Contains(text, "started for it") || !strings.Contains(text, "standby: false") {
		t.Errorf("b says: %s", text)
	}
}

// TestStandbyDies checks the life cycle of the standby QEMU on the peer, while the guest runs
// undisturbed:
//   - A killed standby is soon replaced.
//   - A standby exits when its agent terminates.
//   - If the agent is killed, the restarted agent replaces the standby.
func TestStandbyDies(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.waitForStandby(b.A, b.B)
	first := b.B.QEMUPID(t.Context(), b.vm.UUID)
	b.must(lab.SignalProcess(first, syscall.SIGKILL))
	b.must(lab.Eventually(t.Context(), 10*time.Second, func() error {
		if now := b.B.QEMUPID(t.Context(), b.vm.UUID); now == first || now == 0 || !b.B.HasStandbyQEMU(t.Context(), b.vm.UUID) {
			return fmt.Errorf("process %d waited, now %d does", first, now)
		}
		return nil
	}))
	b.expectEvent(b.B, "standby-failed")
	b.must(b.B.SignalAgent(syscall.SIGTERM))
	<-b.B.AgentExited()
	if pid := b.B.QEMUPID(t.Context(), b.vm.UUID); pid != 0 {
		t.Errorf("the agent exited, but its standby, process %d, did not", pid)
	}
	b.must(b.B.StartAgent(t.Context()))
	b.waitSynced(b.A)
	b.waitForStandby(b.A, b.B)
	b.killAgent(b.B) // its standby survives, and the next agent must kill it
	orphan := b.B.QEMUPID(t.Context(), b.vm.UUID)
	b.must(b.B.StartAgent(t.Context()))
	b.waitSynced(b.A)
	b.waitForStandby(b.A, b.B)
	if now := b.B.QEMUPID(t.Context(), b.vm.UUID); now == orphan {
		t.Errorf("the killed agent's standby, process %d, is still running", now)
	}
	if text := b.lastEventMessage(b.B, "process-ended"); text != "" {
		t.Errorf("a standby was mistaken for a guest: %s", text)
	}
	if runPeriods := b.recorder.GuestRunPeriods(); len(runPeriods) != 1 {
		t.Errorf("the guest did not run continuously: %+v", runPeriods)
	}
	cut := b.powerCut(b.A)
	b.expectResumed(b.B, cut)
}

// disableStandby disables the guest's standby until the lab is reset.
func (b *testbed) disableStandby() {
	b.t.Helper()
	_, err := b.A.RunVmctl(b.t.Context(), "vm", "set", lab.GuestName, "--standby=false")
	b.must(err)
	b.onReset("vm", "set", lab.GuestName, "--standby")
	_, err = b.A.WaitForGuestState(b.t.Context(), 20*time.Second, func(v api.VM) error {
		if v.Replica == nil || v.Replica.Standby != api.StandbyOff || b.B.QEMUPID(b.t.Context(), b.vm.UUID) != 0 {
			return fmt.Errorf("a standby although there is to be none: %+v", v.Replica)
		}
		return nil
	})
	b.must(err)
}

// makeStandbyIncompatible replaces the standby on B with a QEMU that cannot load the guest's state.
func (b *testbed) makeStandbyIncompatible() {
	b.t.Helper()
	b.waitForStandby(b.A, b.B)
	first := b.B.QEMUPID(b.t.Context(), b.vm.UUID)
	b.must(b.B.SetIncompatibleQEMU(true))
	b.must(lab.SignalProcess(first, syscall.SIGKILL))
	b.must(lab.Eventually(b.t.Context(), 20*time.Second, func() error {
		if now := b.B.QEMUPID(b.t.Context(), b.vm.UUID); now == 0 || now == first || !b.B.HasStandbyQEMU(b.t.Context(), b.vm.UUID) {
			return fmt.Errorf("process %d waited, now %d does", first, now)
		}
		return nil
	}))
}

// TestStandbyRefusesState checks that if the standby cannot load the state, a newly started QEMU
// resumes from the same checkpoint.
func TestStandbyRefusesState(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.makeStandbyIncompatible()
	b.must(b.B.SetIncompatibleQEMU(false))
	b.waitSynced(b.A)
	cut := b.powerCut(b.A)
	b.expectResumed(b.B, cut)
	b.expectStandbyFallback("load the device state")
}

// TestStandbyHangs checks a failover while the standby QEMU is suspended with SIGSTOP. The agent
// notices the hang only when it needs the standby.
func TestStandbyHangs(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.failOverWithStoppedProcess(b.B.QEMUPID(t.Context(), b.vm.UUID))
}

// TestStandbysGuardHangs checks a failover while the guard of the standby QEMU is suspended with
// SIGSTOP.
func TestStandbysGuardHangs(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	guard, err := lab.ParentPID(b.B.QEMUPID(t.Context(), b.vm.UUID))
	b.must(err)
	b.failOverWithStoppedProcess(guard)
}

// failOverWithStoppedProcess suspends pid, the standby QEMU or its guard, with SIGSTOP. It checks
// that the guest then fails over without the standby.
func (b *testbed) failOverWithStoppedProcess(pid int) {
	b.t.Helper()
	b.flushNotifications(b.A)
	b.must(lab.SignalProcess(pid, syscall.SIGSTOP))
	cut := time.Now()
	b.must(b.A.PowerCut(b.t.Context()))
	b.expectResumed(b.B, cut)
	b.expectStandbyFallback("context deadline exceeded")
}

// expectStandbyFallback checks that B resumed the guest without its standby and reports the given
// reason.
func (b *testbed) expectStandbyFallback(reason string) {
	b.t.Helper()
	failed, resumed := b.lastEventMessage(b.B, "standby-failed"), b.lastEventMessage(b.B, "guest-resumed")
	if !strings.Contains(failed, reason) || !strings.Contains(resumed, "started for it") || !strings.Contains(resumed, reason) {
		b.t.Errorf("b says: %s; %s", failed, resumed)
	}
	why, err := b.B.RunVmctl(b.t.Context(), "ha", "why", lab.GuestName)
	b.must(err)
	if !strings.Contains(why, reason) {
		b.t.Errorf("the reason %q is not in: %s", reason, why)
	}
}

// TestStateRefused gives the peer a QEMU that can load neither of the last two checkpoints. The
// guest must boot from its disks, and `ha why` must give the reasons.
func TestStateRefused(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.makeStandbyIncompatible()
	b.waitSynced(b.A)
	cut := b.powerCut(b.A)
	runPeriod, err := b.recorder.WaitForGuestRunningOn(t.Context(), b.B.Name, cut, time.Minute)
	b.must(err)
	if runPeriod.BootID == b.initial.Token {
		t.Error("the guest still has its memory, want a reboot")
	}
	found, err := b.B.VerifyRunningGuestDisks(t.Context(), b.vm.UUID)
	b.must(err)
	t.Logf("the guest's disks on b: %s", found)
	why, err := b.B.RunVmctl(t.Context(), "ha", "why", lab.GuestName)
	b.must(err)
	for _, kind := range []string{"standby-failed", "checkpoint-failed", "resume-failed"} {
		if text := b.lastEventMessage(b.B, kind); !strings.Contains(text, "load the device state") || !strings.Contains(why, kind) {
			t.Errorf("%s: %s; ha why: %s", kind, text, why)
		}
	}
	b.must(b.B.SetIncompatibleQEMU(false))
	_, err = b.B.RunVmctl(t.Context(), "vm", "stop", lab.GuestName, "--timeout", "20s") // the incompatible QEMU must not outlive the test
	b.must(err)
}

// TestPreviousCheckpoint corrupts the device state of the latest checkpoint on the peer. The guest
// must resume from the previous checkpoint, with matching memory and disks.
func TestPreviousCheckpoint(t *testing.T) {
	b := newTestbed(t, "--protection", "resume", "--disk", "size=16M,format=qcow2")
	b.waitForStandby(b.A, b.B)
	_, err := b.A.WaitForGuestState(t.Context(), time.Minute, lab.ReplicaSyncedSince(time.Now().Add(2*time.Second)))
	b.must(err)
	cut := time.Now()
	b.must(b.A.PowerCut(t.Context()))
	b.must(b.B.KillAgent())
	corrupted, err := b.B.CorruptCheckpoint(b.vm.UUID)
	b.must(err)
	b.must(b.B.StartAgent(t.Context()))
	b.expectResumed(b.B, cut)
	text, failed := b.lastEventMessage(b.B, "guest-resumed"), b.lastEventMessage(b.B, "checkpoint-failed")
	if why := fmt.Sprintf("checkpoint %d was not usable: load the device state", corrupted); !strings.Contains(text, "the one before the last") ||
		!strings.Contains(text, why) || !strings.Contains(failed, why) {
		t.Errorf("b says: %s; %s", text, failed)
	}
	why, err := b.B.RunVmctl(t.Context(), "ha", "why", lab.GuestName)
	b.must(err)
	if !strings.Contains(why, "checkpoint-failed") {
		t.Errorf("checkpoint-failed is missing in: %s", why)
	}
	t.Log(text)
}

// lastEventMessage returns the message of a host's latest event of this kind since the test began,
// or "".
func (b *testbed) lastEventMessage(h *lab.Host, kind string) (text string) {
	b.t.Helper()
	b.must(h.API().Events(b.t.Context(), api.EventFilter{Since: b.began}, func(e api.Event) error {
		if e.Kind == kind {
			text = e.Message
		}
		return nil
	}))
	return text
}

// TestPowerCutWithStandby cuts the power of each owner in turn. The guest must resume in the
// standby QEMU, and a new standby must start on the other host.
func TestPowerCutWithStandby(t *testing.T) {
	b := newTestbed(t, "--protection", "resume", "--disk", "size=16M,format=qcow2")
	owner, other := b.A, b.B
	for range 3 {
		b.waitSynced(owner)
		b.waitForStandby(owner, other)
		standbyPID := other.QEMUPID(t.Context(), b.vm.UUID)
		cut := time.Now()
		b.must(owner.PowerCut(t.Context()))
		runPeriod := b.expectResumed(other, cut)
		if now := other.ActiveQEMUPID(t.Context(), b.vm.UUID); now != standbyPID {
			t.Errorf("the standby was process %d on %s, but process %d runs the guest", standbyPID, other.Name, now)
		}
		text := b.lastEventMessage(other, "guest-resumed")
		if !strings.Contains(text, "by its standby") {
			t.Errorf("%s says: %s", other.Name, text)
		}
		t.Logf("resumed after %v; %s", runPeriod.FirstSeen.Sub(cut).Round(time.Millisecond), text)
		b.verifyDisksAtRest(owner)
		b.must(owner.PowerOn(t.Context()))
		owner, other = other, owner
	}
}

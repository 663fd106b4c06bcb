package e2e

import (
	"fmt"
	"syscall"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// TestAgentKilled checks that killing the owner's agent does not disturb the guest, and that the
// next agent resumes replication.
func TestAgentKilled(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID)
	before := b.waitSynced(b.A)
	b.killAgent(b.A)
	b.must(b.A.StartAgent(t.Context()))
	v := b.waitSynced(b.A)
	if v.PID != pid || v.Owner != b.A.Name || v.Epoch != before.Epoch {
		t.Errorf("the guest was disturbed: PID %d, now %d, owner %s, epoch %d", pid, v.PID, v.Owner, v.Epoch)
	}
	if v.Checkpoint.Sequence <= before.Checkpoint.Sequence {
		t.Errorf("checkpoint %d before the kill, %d after", before.Checkpoint.Sequence, v.Checkpoint.Sequence)
	}
	if runPeriods := b.recorder.GuestRunPeriods(); len(runPeriods) != 1 {
		t.Errorf("the guest did not run continuously: %+v", runPeriods)
	}
	cut := b.powerCut(b.A)
	b.expectResumed(b.B, cut)
}

// TestQEMUKilled checks that the restart policy boots the guest on the same host after QEMU is
// killed.
func TestQEMUKilled(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.waitUntilStable()
	killed := time.Now()
	b.must(lab.SignalProcess(b.A.ActiveQEMUPID(t.Context(), b.vm.UUID), syscall.SIGKILL))
	runPeriod, err := b.recorder.WaitForGuestRunningOn(t.Context(), b.A.Name, killed, time.Minute)
	b.must(err)
	if runPeriod.BootID == b.initial.Token {
		t.Error("the guest was not rebooted")
	}
	v := b.waitSynced(b.A)
	if v.Owner != b.A.Name || v.Restarts != b.vm.Restarts+1 {
		t.Errorf("owner %s, %d restarts after %d", v.Owner, v.Restarts, b.vm.Restarts)
	}
	b.expectEvent(b.A, "guest-restart")
}

// TestWitnessLost checks that the guest keeps running without the witness, and that an alarm is
// raised until the witness returns.
func TestWitnessLost(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.must(b.Witness.PowerCut(t.Context()))
	b.waitForAlarm(b.A, "witness-lost", true)
	time.Sleep(3 * time.Second) // longer than a lease
	b.waitSynced(b.A)
	b.must(b.Witness.PowerOn(t.Context()))
	b.waitForAlarm(b.A, "witness-lost", false)
	if runPeriods := b.recorder.GuestRunPeriods(); len(runPeriods) != 1 || runPeriods[0].Node != b.A.Name {
		t.Errorf("the guest did not run continuously: %+v", runPeriods)
	}
}

// TestCableCut partitions the two nodes while both can reach the witness. The owner must keep
// running the guest, and the peer must never start it.
func TestCableCut(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.must(b.Partition(t.Context(), b.A, b.B))
	b.waitForAlarm(b.A, "peer-lost", true)
	time.Sleep(4 * time.Second) // longer than the peer would wait before a failover
	v, err := b.A.GetTestGuest(t.Context())
	b.must(err)
	if v.State != "running" || v.Epoch != b.vm.Epoch {
		t.Errorf("on a: %s, epoch %d", v.State, v.Epoch)
	}
	if pid := b.B.ActiveQEMUPID(t.Context(), b.vm.UUID); pid != 0 {
		t.Errorf("b runs a QEMU for the guest, process %d", pid)
	}
	b.waitForNotification(b.A, "peer-lost", "on")
	b.waitForNotification(b.A, "unprotected", "on")
	b.must(b.HealFaults(t.Context()))
	b.waitSynced(b.A)
	b.waitForNotification(b.A, "peer-lost", "off")
	b.waitForNotification(b.A, "unprotected", "off")
	if runPeriods := b.recorder.GuestRunPeriods(); len(runPeriods) != 1 {
		t.Errorf("the guest did not run continuously: %+v", runPeriods)
	}
}

// TestOwnerSuspended suspends the owner's agent with SIGSTOP and partitions the nodes. The guard
// freezes the guest and the peer takes over. After SIGCONT, the old owner's agent must kill its
// QEMU.
func TestOwnerSuspended(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	stopped := time.Now()
	b.must(b.A.SignalAgent(syscall.SIGSTOP))
	b.must(b.Partition(t.Context(), b.A, b.B))
	b.expectResumed(b.B, stopped)
	if pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID); pid == 0 {
		t.Error("a's QEMU exited while its host was suspended")
	}
	b.must(b.A.SignalAgent(syscall.SIGCONT))
	b.must(lab.Eventually(t.Context(), 10*time.Second, func() error {
		if pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID); pid != 0 {
			return fmt.Errorf("process %d still runs on a", pid)
		}
		return nil
	}))
	b.must(b.HealFaults(t.Context()))
	b.waitSynced(b.B)
}

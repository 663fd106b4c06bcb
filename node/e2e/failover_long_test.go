//go:build long

package e2e

import (
	"errors"
	"fmt"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"vmctl/packaging/lab"
	"vmctl/store/seedtest"
)

var failoverRandom = seedtest.NewRand()

// TestPowerCutAtRandomMoments cuts the power of each owner in turn, and checks that the peer
// resumes the same guest every time. Once the guest is stopped, another power cut must not start
// it.
func TestPowerCutAtRandomMoments(t *testing.T) {
	b := newTestbed(t, "--protection", "resume", "--disk", "size=16M,format=qcow2")
	owner, other := b.A, b.B
	for round := range 10 {
		v := b.waitSynced(owner)
		wait := time.Duration(failoverRandom.Int64N(int64(2 * time.Second)))
		time.Sleep(wait)
		cut := time.Now()
		b.must(owner.PowerCut(t.Context()))
		before, _, _ := b.recorder.LastGuestStatus()
		runPeriod := b.expectResumed(other, cut)
		lost := float64(int64(before.Counter)-int64(runPeriod.FirstStep)+1) / lab.WorkloadStepsPerSecond
		t.Logf("round %d: cut %v after sync, resumed after %.2f s, %.2f s of work lost, checkpoint %d", round, wait.Round(time.Millisecond),
			runPeriod.FirstSeen.Sub(cut).Seconds(), lost, v.Checkpoint.Sequence)
		b.verifyDisksAtRest(owner)
		b.must(owner.PowerOn(t.Context()))
		owner, other = other, owner
	}
	b.waitSynced(owner)
	_, err := owner.RunVmctl(t.Context(), "vm", "stop", lab.GuestName, "--timeout", "20s")
	b.must(err)
	b.verifyDisksAtRest(owner)
	b.verifyDisksAtRest(other)
	b.expectStaysStopped()
}

// TestNetworkRestarted recreates the bridges of both hosts. The guest must stay reachable on its
// owner, and be reachable after a failover.
func TestNetworkRestarted(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.must(lab.RecreateBridge(t.Context(), b.A))
	_, err := b.WaitForGuestResponse(t.Context(), 10*time.Second)
	b.must(err)
	b.must(lab.RecreateBridge(t.Context(), b.B))
	b.must(lab.Eventually(t.Context(), 10*time.Second, func() error { return lab.CheckGuestOnBridge(t.Context(), b.B) }))
	b.waitSynced(b.A)
	cut := b.powerCut(b.A)
	b.expectResumed(b.B, cut)
}

// TestOwnerAgentDies kills the agent of the owner, host a, for longer than a lease. The guard then
// freezes the guest, which fails over to host b. The restarted agent on host a must kill the old
// QEMU and leave only the guard's lock file.
func TestOwnerAgentDies(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.disableStandby()
	killed := b.killAgent(b.A)
	b.expectResumed(b.B, killed)
	b.must(b.A.StartAgent(t.Context()))
	b.waitSynced(b.B)
	if pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID); pid != 0 {
		t.Errorf("process %d still runs on a", pid)
	}
	leftovers, err := filepath.Glob(filepath.Join(filepath.Dir(b.A.APISocket()), "g", b.vm.UUID[:8], "*"))
	b.must(err)
	if len(leftovers) != 1 || filepath.Base(leftovers[0]) != "guard.sock.lock" {
		t.Errorf("a keeps %v", leftovers)
	}
}

// TestGuardStopped suspends the guard with SIGSTOP and isolates the owner. The guard cannot freeze
// the guest, so the agent, which also holds QEMU's pidfd, must kill QEMU.
func TestGuardStopped(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	guard, err := lab.ParentPID(b.A.ActiveQEMUPID(t.Context(), b.vm.UUID))
	b.must(err)
	b.must(lab.SignalProcess(guard, syscall.SIGSTOP))
	cut := time.Now()
	b.must(b.A.UnplugNetwork(t.Context()))
	b.must(lab.Eventually(t.Context(), 10*time.Second, func() error {
		if pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID); pid != 0 {
			return fmt.Errorf("process %d still runs on a", pid)
		}
		return nil
	}))
	b.expectResumed(b.B, cut)
	b.must(b.A.PlugNetwork(t.Context()))
	b.waitSynced(b.B)
	if err := lab.SignalProcess(guard, 0); !errors.Is(err, syscall.ESRCH) {
		t.Errorf("the stopped guard, process %d, still exists: %v", guard, err)
	}
}

// TestIsolationStop cuts the owner off from peer and witness under the isolation policy "stop".
// QEMU must be killed when the lease expires, and the guest must boot when the peer is reachable
// again.
func TestIsolationStop(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	_, err := b.A.RunVmctl(t.Context(), "vm", "set", lab.GuestName, "--isolation", "stop")
	b.must(err)
	b.onReset("vm", "set", lab.GuestName, "--isolation", "freeze")
	b.must(b.Witness.PowerCut(t.Context()))
	b.must(b.A.UnplugNetwork(t.Context()))
	b.must(lab.Eventually(t.Context(), 10*time.Second, func() error {
		if pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID); pid != 0 {
			return fmt.Errorf("process %d still runs on a", pid)
		}
		return nil
	}))
	back := time.Now()
	b.must(b.A.PlugNetwork(t.Context()))
	runPeriod, err := b.recorder.WaitForGuestRunningOn(t.Context(), b.A.Name, back, time.Minute)
	b.must(err)
	if runPeriod.BootID == b.initial.Token {
		t.Error("the guest was not rebooted")
	}
	v := b.waitSynced(b.A)
	if v.Owner != b.A.Name || v.Epoch != b.vm.Epoch || v.Restarts != b.vm.Restarts {
		t.Errorf("owner %s, epoch %d (it was %d), %d restarts", v.Owner, v.Epoch, b.vm.Epoch, v.Restarts)
	}
	b.expectEvent(b.A, "guest-isolated")
	b.must(b.Witness.PowerOn(t.Context()))
}

// TestGuardStoppedAgentKilled suspends the guard with SIGSTOP, kills the agent and isolates the
// owner. Only those two processes hold a pidfd of QEMU. The restarted agent must kill QEMU before
// the peer may run the guest.
func TestGuardStoppedAgentKilled(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	guard, err := lab.ParentPID(b.A.ActiveQEMUPID(t.Context(), b.vm.UUID))
	b.must(err)
	b.must(lab.SignalProcess(guard, syscall.SIGSTOP))
	cut := b.killAgent(b.A)
	b.must(b.A.UnplugNetwork(t.Context()))
	b.must(b.A.StartAgent(t.Context()))
	b.must(lab.Eventually(t.Context(), 10*time.Second, func() error {
		if pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID); pid != 0 {
			return fmt.Errorf("process %d still runs on a", pid)
		}
		return nil
	}))
	b.expectEvent(b.A, "guard-stuck")
	b.expectResumed(b.B, cut)
	b.must(b.A.PlugNetwork(t.Context()))
	b.waitSynced(b.B)
}

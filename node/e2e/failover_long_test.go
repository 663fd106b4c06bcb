//go:build long

package e2e

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/packaging/lab"
	"vmctl/store/seedtest"
	"vmctl/vm/network"
	"vmctl/vm/specs"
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
// the guest, so the kernel must. The agent, which also holds QEMU's pidfd, must then kill both.
func TestGuardStopped(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	guard, err := lab.ParentPID(b.A.ActiveQEMUPID(t.Context(), b.vm.UUID))
	b.must(err)
	b.must(lab.SignalProcess(guard, syscall.SIGSTOP))
	cut := time.Now()
	b.must(b.A.UnplugNetwork(t.Context()))
	b.expectResumed(b.B, cut)
	b.must(b.A.PlugNetwork(t.Context()))
	b.waitSynced(b.B)
	if err := lab.SignalProcess(guard, 0); !errors.Is(err, syscall.ESRCH) {
		t.Errorf("the stopped guard, process %d, still exists: %v", guard, err)
	}
}

// TestAgentAndGuardStopped leaves the lease to the kernel. The old copy must be frozen, and its tap must send nothing, although
// it is still on the bridge.
func TestAgentAndGuardStopped(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	qemu := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID)
	guard, err := lab.ParentPID(qemu)
	b.must(err)
	stopped := time.Now()
	b.must(errors.Join(b.A.SignalAgent(syscall.SIGSTOP), lab.SignalProcess(guard, syscall.SIGSTOP)))
	b.expectResumed(b.B, stopped)
	if stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", qemu)); !strings.Contains(string(stat), ") T ") {
		t.Errorf("the old copy is not stopped: %.60s (%v)", stat, err)
	}
	tap := specs.BridgeTapName(b.vm.UUID, 0)
	dropped := func() string {
		out, err := exec.Command("nsenter", "-n", "-t", fmt.Sprint(guard), "tc", "-s", "qdisc", "show", "dev", tap, "ingress").Output()
		b.must(err)
		return regexp.MustCompile(`dropped \d+`).FindString(string(out))
	}
	writer, err := network.OpenTapWriter(qemu, tap)
	b.must(err)
	mac, err := net.ParseMAC(regexp.MustCompile(`([0-9a-f]{2}:){5}[0-9a-f]{2}`).FindString(fmt.Sprint(b.vm.Spec)))
	before := dropped()
	if b.must(errors.Join(err, writer.Write(nil, network.BuildAnnouncement(mac)), writer.Close())); dropped() == before {
		t.Error("a frame of the old copy has reached the bridge")
	}
	b.must(errors.Join(lab.SignalProcess(guard, syscall.SIGCONT), b.A.SignalAgent(syscall.SIGCONT)))
	b.waitSynced(b.B)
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

var interruptedFailoverRandom = seedtest.NewRand()

// TestAgentKilledDuringFailover kills the new owner's agent within milliseconds after that agent
// has assigned its standby QEMU to the new epoch. The kill lands before the disks are rolled back,
// before the guest is resumed, or just after. In each case the restarted agent must complete the
// failover with the guest's memory.
func TestAgentKilledDuringFailover(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	owner, other := b.A, b.B
	for round := range 4 {
		b.waitSynced(owner)
		b.waitForStandby(owner, other)
		b.flushNotifications(owner)
		claimCtx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		claimed := make(chan error, 1)
		go func() { claimed <- other.WaitForStandbyActivation(claimCtx, b.vm.UUID) }()
		cut := time.Now()
		b.must(owner.PowerCut(t.Context()))
		b.must(<-claimed)
		cancel()
		wait := time.Duration(round) * time.Duration(interruptedFailoverRandom.Int64N(int64(8*time.Millisecond)))
		time.Sleep(wait)
		b.must(other.KillAgent())
		logged := len(b.logOf(other))
		b.must(other.StartAgent(t.Context()))
		// A restarted agent that finds an unfinished failover renews no lease for one failover
		// window (the lease duration plus a safety margin). A guest that is already running is
		// frozen near the end of that time, so wait until the agent holds a lease.
		b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
			if !bytes.Contains(b.logOf(other)[logged:], []byte("runs with leases")) {
				return errors.New("the next agent has no lease")
			}
			return nil
		}))
		b.waitForRecordAfter(time.Now())
		runPeriod := b.expectResumed(other, cut)
		t.Logf("round %d: killed %v after the claim, resumed %.2f s after the cut; %s%s%s", round, wait, runPeriod.FirstSeen.Sub(cut).Seconds(),
			b.lastEventMessage(other, "guest-resumed"), b.lastEventMessage(other, "guest-adopted"), b.lastEventMessage(other, "process-ended"))
		b.must(owner.PowerOn(t.Context()))
		owner, other = other, owner
	}
	b.waitSynced(owner)
}

// setLeaseTime sets the lease duration, and waits until both nodes report a failover time between
// half of maxFailover and maxFailover seconds.
func (b *testbed) setLeaseTime(on *lab.Host, length string, maxFailover float64) {
	b.t.Helper()
	_, err := on.RunVmctl(b.t.Context(), "ha", "timing", length)
	b.must(err)
	for _, h := range []*lab.Host{b.A, b.B} {
		b.must(lab.Eventually(b.t.Context(), time.Minute, func() error {
			cluster, err := h.API().Cluster(b.t.Context())
			if err == nil && (cluster.TakeoverSeconds > maxFailover || cluster.TakeoverSeconds < maxFailover/2) {
				err = fmt.Errorf("%s takes over after %g s", h.Name, cluster.TakeoverSeconds)
			}
			return err
		}))
	}
}

// TestTiming checks that short leases speed up failover, and that long leases let the owner be
// isolated for a while without effect.
func TestTiming(t *testing.T) {
	b := newTestbed(t, "--protection", "resume")
	b.setLeaseTime(b.A, "0.5s", 1)
	b.waitSynced(b.A)
	b.waitForStandby(b.A, b.B)
	cut := b.powerCut(b.A)
	if back := b.expectResumed(b.B, cut).FirstSeen.Sub(cut); back > 2500*time.Millisecond {
		t.Errorf("with a lease of half a second the downtime was %v", back)
	} else {
		t.Logf("the downtime was %v", back)
	}
	b.must(b.A.PowerOn(t.Context()))
	b.waitSynced(b.B)

	b.setLeaseTime(b.B, "30s", 35)
	epoch := b.waitSynced(b.B).Epoch
	before := len(b.recorder.GuestRunPeriods())
	b.must(errors.Join(b.Partition(t.Context(), b.A, b.B), b.Partition(t.Context(), b.B, b.Witness)))
	time.Sleep(8 * time.Second)
	b.must(b.HealFaults(t.Context()))
	v := b.waitSynced(b.B)
	if v.Epoch != epoch {
		t.Errorf("epoch %d became %d", epoch, v.Epoch)
	}
	if runPeriods := b.recorder.GuestRunPeriods(); len(runPeriods) != before {
		t.Errorf("the guest did not run continuously: %+v", runPeriods)
	}

	b.setLeaseTime(b.A, "1s", 1.5) // applies once the long leases have expired
	cut = b.powerCut(b.B)
	b.expectResumed(b.A, cut)
}

// leaseTime is how long a guest may run without an acknowledged renewal. freezeTolerance allows for
// the latency of the guard and of the test's polling.
const (
	leaseTime       = 2 * time.Second
	freezeTolerance = 300 * time.Millisecond
)

// TestIsolatedOwnerFreezesAndThaws isolates the owner while the peer's agent is suspended and
// cannot take over. The guest must freeze when its lease expires, and continue where it was once
// its host learns that it is still the owner. No process on the owner restarts.
func TestIsolatedOwnerFreezesAndThaws(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	before := b.processList(b.A)
	b.must(b.B.SignalAgent(syscall.SIGSTOP))
	b.isolateAndExpectFreeze(b.A)
	b.expectRefusedWhileFrozen(b.A, "start", "unpause", "pause", "reset")
	b.must(lab.Eventually(t.Context(), 10*time.Second, func() error {
		status, err := b.A.RunVmctl(t.Context(), "status")
		hint := "vmctl ha promote " + lab.GuestName + " --confirm-peer-off\n      " + lab.GuestName + " resumes where it was frozen"
		if err == nil && !strings.Contains(status, hint) {
			err = fmt.Errorf("a does not report how to continue:\n%s", status)
		}
		return err
	}))
	at, _, _ := b.recorder.LastGuestStatus()
	b.must(b.A.PlugNetwork(t.Context()))
	b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
		if now, _, _ := b.recorder.LastGuestStatus(); now.Counter <= at.Counter || now.Token != at.Token {
			return fmt.Errorf("the guest makes no progress at counter %d", now.Counter)
		}
		return nil
	}))
	if runPeriods := b.recorder.GuestRunPeriods(); len(runPeriods) != 1 {
		t.Errorf("the guest did not run continuously: %+v", runPeriods)
	}
	if now := b.processList(b.A); now != before {
		t.Errorf("a's processes were %s, are %s", before, now)
	}
	b.must(b.B.SignalAgent(syscall.SIGCONT))
	if v := b.waitSynced(b.A); v.Epoch != b.vm.Epoch {
		t.Errorf("epoch %d, it was %d", v.Epoch, b.vm.Epoch)
	}
	cut := b.powerCut(b.A)
	b.expectResumed(b.B, cut)
}

// TestIsolatedOwnerYieldsAfterFailover isolates the owner. The guest must freeze when its lease
// expires, before it fails over to the peer. When the old owner learns of the failover, it kills
// its QEMU and becomes the secondary, without restarting its agent.
func TestIsolatedOwnerYieldsAfterFailover(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	agent := b.A.AgentProcess().Pid
	cut := time.Now()
	b.isolateAndExpectFreeze(b.A)
	b.expectResumed(b.B, cut)
	if pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID); pid == 0 {
		t.Error("a killed the guest although it cannot know of the failover")
	}
	b.must(b.A.PlugNetwork(t.Context()))
	b.must(lab.Eventually(t.Context(), 10*time.Second, func() error {
		if pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID); pid != 0 {
			return fmt.Errorf("process %d still runs on a", pid)
		}
		return nil
	}))
	b.waitSynced(b.B)
	b.expectEvent(b.A, "guest-yielded")
	if now := b.A.AgentProcess().Pid; now != agent {
		t.Errorf("the PID of a's agent changed from %d to %d", agent, now)
	}
	history, err := b.A.RunVmctl(t.Context(), "events", "--since", time.Since(b.began).String())
	b.must(err)
	resumed, yielded := strings.Index(history, "guest-resumed"), strings.Index(history, "guest-yielded")
	if resumed < 0 || yielded < resumed || strings.Contains(history, " decision ") {
		t.Errorf("the events of both hosts are not merged in order:\n%s", history)
	}
}

// isolateAndExpectFreeze unplugs the owner, and checks that every QEMU thread is stopped by the
// lease deadline and that the agent reports the freeze and its reason.
func (b *testbed) isolateAndExpectFreeze(h *lab.Host) {
	b.t.Helper()
	pid := b.A.ActiveQEMUPID(b.t.Context(), b.vm.UUID)
	b.must(h.UnplugNetwork(b.t.Context()))
	cut := time.Now()
	for checked := cut; !lab.IsStoppedBySignal(pid); time.Sleep(5 * time.Millisecond) {
		if checked.Sub(cut) > leaseTime+freezeTolerance {
			b.t.Fatalf("the guest still runs %v after the last renewal that could have been acknowledged", checked.Sub(cut))
		}
		checked = time.Now() // read the clock before polling QEMU, as the test may stall in between
	}
	b.t.Logf("frozen %v after the links were cut", time.Since(cut).Round(time.Millisecond))
	_, err := h.WaitForGuestState(b.t.Context(), 5*time.Second, lab.GuestInState("frozen"))
	b.must(err)
	// The guard freezes on time, but the agent notices the expired lease only at its next tick.
	b.must(lab.Eventually(b.t.Context(), leaseTime, func() error {
		why, err := h.RunVmctl(b.t.Context(), "ha", "why", lab.GuestName)
		if err == nil && !strings.Contains(why, "acknowledges the lease") {
			err = fmt.Errorf("%s does not say why: %s", h.Name, why)
		}
		return err
	}))
}

// expectRefusedWhileFrozen checks that each vm subcommand fails promptly for a frozen guest and
// explains why.
func (b *testbed) expectRefusedWhileFrozen(h *lab.Host, verbs ...string) {
	b.t.Helper()
	for _, verb := range verbs {
		began := time.Now()
		_, err := h.RunVmctl(b.t.Context(), "vm", verb, lab.GuestName)
		if took := time.Since(began); err == nil || took > 5*time.Second {
			b.t.Errorf("vm %s of a frozen guest: %v after %v", verb, err, took)
			continue
		}
		for _, want := range []string{"exit status 4", "it is frozen, because its lease has ended", "vmctl ha why " + lab.GuestName} {
			if !strings.Contains(err.Error(), want) {
				b.t.Errorf("vm %s of a frozen guest: no %q in %v", verb, want, err)
			}
		}
	}
}

// processList returns the PID and program of every process on a host.
func (b *testbed) processList(h *lab.Host) string {
	b.t.Helper()
	list, err := h.Processes(b.t.Context())
	b.must(err)
	var entries []string
	for _, p := range list {
		entries = append(entries, fmt.Sprintf("%d %s", p.PID, p.Args[0]))
	}
	return strings.Join(entries, ", ")
}

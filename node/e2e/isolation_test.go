//go:build long

package e2e

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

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
		if err == nil && !strings.Contains(status, "vmctl ha promote "+lab.GuestName+" --confirm-peer-off\n      "+lab.GuestName+" resumes where it was frozen") {
			err = fmt.Errorf("a does not say how it can go on:\n%s", status)
		}
		return err
	}))
	at, _, _ := b.recorder.LastGuestStatus()
	b.must(b.A.PlugNetwork(t.Context()))
	b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
		if now, _, _ := b.recorder.LastGuestStatus(); now.Counter <= at.Counter || now.Token != at.Token {
			return fmt.Errorf("the guest stands still at counter %d", now.Counter)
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

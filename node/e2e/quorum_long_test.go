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

	"vmctl/packaging/lab"
	packages "vmctl/packaging/package"
)

// setQuorumMode runs `vmctl ha mode` and waits until the new mode applies to the guest.
func (b *testbed) setQuorumMode(leased bool, args ...string) {
	b.t.Helper()
	_, err := b.A.RunVmctl(b.t.Context(), append([]string{"ha", "mode"}, args...)...)
	b.must(err)
	b.waitForQuorumMode(leased, args[0])
}

// waitForQuorumMode waits until both nodes report the mode, and the guest requires a lease exactly
// if leased is true.
func (b *testbed) waitForQuorumMode(leased bool, mode string) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), 20*time.Second, func() error {
		for _, h := range []*lab.Host{b.A, b.B} {
			status, err := h.API().HA(b.t.Context())
			if err != nil || status.Mode != mode {
				return fmt.Errorf("%s has the mode %s: %w", h.Name, status.Mode, err)
			}
			if g := status.Guests[0]; g.Lease != nil && g.Lease.Required != leased {
				return errors.New("the guest does not live under it yet")
			}
		}
		return nil
	}))
}

// restartBothAgents restarts both agents to apply a new config. The guest keeps running.
func (b *testbed) restartBothAgents() {
	b.t.Helper()
	for _, h := range []*lab.Host{b.A, b.B} {
		b.killAgent(h)
		b.must(h.StartAgent(b.t.Context()))
	}
	b.waitSynced(b.A)
}

// restoreWitness makes the witness the tiebreaker again.
func (b *testbed) restoreWitness() {
	b.t.Helper()
	if b.Witness.HasAgentExited() {
		b.must(b.Witness.PowerOn(b.t.Context()))
	}
	b.must(b.AddWitness(b.t.Context()))
	b.waitForQuorumMode(true, "witness")
}

// enableFencing gives both nodes fencing devices, makes fencing the tiebreaker and powers off the
// witness.
func (b *testbed) enableFencing() {
	b.t.Helper()
	b.must(b.ConfigureFencing())
	b.restartBothAgents()
	b.setQuorumMode(false, "fence", "--delay", "4s")
	b.must(b.Witness.PowerCut(b.t.Context()))
}

// fenceLog returns the requests that the fencing device has received.
func (b *testbed) fenceLog() string {
	data, err := os.ReadFile(b.FenceLogPath())
	b.must(err)
	return string(data)
}

// TestFence checks a partition and a failover with a fencing device instead of a witness.
func TestFence(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.enableFencing()
	b.testFencedPartition()
	b.waitForAlarm(b.A, "rpo-exceeded", false) // after a power cut, a new agent would need 30 s to clear the alarm
	b.must(os.Remove(b.FenceLogPath()))
	b.testFencedFailover()
	b.swap() // host b owns the guest now, so it becomes b.A
	b.must(b.ConfigureWebhook())
	b.restartBothAgents()
	b.restoreWitness()
}

// testFencedFailover checks that the peer fences the owner before it takes over the guest, and that
// the fenced host returns as the secondary.
func (b *testbed) testFencedFailover() {
	t := b.t
	for _, h := range []*lab.Host{b.A, b.B} {
		out, err := h.RunVmctl(t.Context(), "ha", "fence-check")
		b.must(err)
		if !strings.Contains(out, "is on") {
			t.Errorf("the fence device of %s: %s", h.Name, out)
		}
	}
	cut := time.Now()
	b.must(b.A.SignalAgent(syscall.SIGSTOP)) // the guest keeps running, but the agent is unresponsive
	runPeriod := b.expectResumed(b.B, cut)
	if pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID); pid != 0 {
		t.Errorf("a still has a QEMU, process %d", pid)
	}
	if requests := b.fenceLog(); !strings.Contains(requests, "off "+b.A.Name) || strings.Contains(requests, "off "+b.B.Name) {
		t.Errorf("want only a powered off; the fence device received:\n%s", requests)
	}
	t.Logf("the guest resumed after %v", runPeriod.FirstSeen.Sub(cut).Round(time.Millisecond))
	b.must(b.A.PowerCut(t.Context())) // the host is fenced already; this clears its RAM directory and taps
	b.must(b.A.PowerOn(t.Context()))
	b.waitSynced(b.B)
}

// testFencedPartition partitions the nodes. The owner must win the fence race without interrupting
// its guest. When the peer boots while still partitioned, it must neither fence the owner nor start
// the guest.
func (b *testbed) testFencedPartition() {
	t := b.t
	pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID)
	b.must(b.Partition(t.Context(), b.A, b.B))
	b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
		if requests := b.fenceLog(); !strings.Contains(requests, "off "+b.B.Name) {
			return fmt.Errorf("nobody shot:\n%s", requests)
		}
		return nil
	}))
	<-b.B.AgentExited()
	before, _, _ := b.recorder.LastGuestStatus()
	b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
		if now, _, _ := b.recorder.LastGuestStatus(); now.Counter < before.Counter+3*lab.WorkloadStepsPerSecond {
			return fmt.Errorf("the guest stands still: counter %d, then %d", before.Counter, now.Counter)
		}
		return nil
	}))
	b.must(b.B.PowerCut(t.Context()))
	b.must(b.B.PowerOn(t.Context()))
	b.waitForAlarm(b.B, "peer-lost", true)
	time.Sleep(6 * time.Second) // longer than the fencing delay
	if requests := b.fenceLog(); strings.Contains(requests, "off "+b.A.Name) {
		t.Errorf("b fenced a without ever having reached it:\n%s", requests)
	}
	why, err := b.B.RunVmctl(t.Context(), "ha", "why", lab.GuestName)
	b.must(err)
	if now := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID); now != pid || b.B.ActiveQEMUPID(t.Context(), b.vm.UUID) != 0 {
		t.Errorf("the PID of a's guest changed from %d to %d; b reports: %s", pid, now, why)
	}
	b.must(b.HealFaults(t.Context()))
	b.waitSynced(b.A)
}

// TestBias makes host b the fixed tiebreaker instead of a witness. If host a fails, its guest must
// fail over to host b. If host b fails, a guest on host a must freeze.
func TestBias(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.setQuorumMode(true, "bias", "--bias", b.B.Name)
	b.must(b.Witness.PowerCut(t.Context()))
	cut := b.powerCut(b.A)
	runPeriod := b.expectResumed(b.B, cut)
	t.Logf("the guest resumed after %v", runPeriod.FirstSeen.Sub(cut).Round(time.Millisecond))
	b.must(b.A.PowerOn(t.Context()))
	b.waitSynced(b.B)
	began := time.Now()
	_, err := b.B.RunVmctl(t.Context(), "node", "maintenance", "on")
	b.must(err)
	b.expectResumed(b.A, began)
	_, err = b.B.RunVmctl(t.Context(), "node", "maintenance", "off")
	b.must(err)
	b.waitSynced(b.A)
	b.setQuorumMode(true, "bias", "--bias", b.B.Name)
	b.powerCut(b.B)
	_, err = b.A.WaitForGuestState(t.Context(), 20*time.Second, lab.GuestInState("frozen"))
	b.must(err)
	b.waitForAlarm(b.A, "peer-lost", true)
	_, err = b.A.RunVmctl(t.Context(), "ha", "promote", lab.GuestName, "--confirm-peer-off")
	b.must(err)
	_, err = b.A.WaitForGuestState(t.Context(), 20*time.Second, lab.GuestInState("running"))
	b.must(err)
	b.must(b.B.PowerOn(t.Context()))
	b.waitSynced(b.A)
	b.restoreWitness()
}

// These are not subtests, because the lab pool serves nobody until every top-level test has resumed.
func TestARM64Witness(t *testing.T) { testARMWitness(t, "arm64", "qemu-aarch64-static") }
func TestARMHFWitness(t *testing.T) { testARMWitness(t, "armhf", "qemu-arm-static -cpu arm1176") }

// testARMWitness fails a guest over on the vote of an ARM package's witness, under QEMU's user-mode emulation.
func testARMWitness(t *testing.T, architecture, emulator string) {
	root, _ := filepath.Abs("../..")
	dir := t.TempDir()
	built, err := packages.BuildWitness(t.Context(), packages.BuildOptions{ModuleRoot: root, Version: "0.2.0", OutputDir: dir}, architecture)
	if err != nil {
		t.Fatal(err)
	}
	fields, err := exec.Command("sh", "-ec", `dpkg-deb -x "$0" "$1"; dpkg-deb -f "$0" Architecture Depends`, built.Deb, dir).CombinedOutput()
	if err != nil || string(fields) != "Architecture: "+architecture+"\n" {
		t.Fatalf("%v: %s", err, fields)
	}
	b := disposableTestbed(t, &labKind{flags: []string{"--protection", "resume"}, prepare: func(l *lab.Lab) error {
		l.Witness.SetAgentBinary(dir + "/emulated")
		return os.WriteFile(dir+"/emulated", fmt.Appendf(nil, "#!/bin/sh\nexec %s %s/usr/bin/vmctl \"$@\"\n", emulator, dir), 0o755)
	}})
	b.must(b.Witness.PowerCut(t.Context())) // the witness must read its own votes back
	b.waitForAlarm(b.B, "witness-lost", true)
	b.must(b.Witness.PowerOn(t.Context()))
	b.waitForAlarm(b.B, "witness-lost", false)
	b.waitSynced(b.A)
	cut := time.Now()
	b.must(b.A.PowerCut(t.Context()))
	b.expectResumed(b.B, cut)
}

//go:build long

package e2e

import (
	"errors"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// expectWhyContains checks that the output of `vmctl ha why` contains all the fragments.
func (b *testbed) expectWhyContains(on *lab.Host, fragments ...string) {
	b.t.Helper()
	out, err := on.RunVmctl(b.t.Context(), "ha", "why", lab.GuestName)
	b.must(err)
	for _, fragment := range fragments {
		if !strings.Contains(out, fragment) {
			b.t.Errorf("missing %q in: %s", fragment, out)
		}
	}
}

// TestCrashResumes kills the QEMU of a protected guest, which must resume on the peer from its last
// checkpoint. After a second crash the guest must reboot instead, because the checkpoint may be the
// cause.
func TestCrashResumes(t *testing.T) {
	b := newTestbed(t, "--protection", "resume", "--on-crash", "resume")
	killed := time.Now()
	b.must(lab.SignalProcess(b.A.ActiveQEMUPID(t.Context(), b.vm.UUID), syscall.SIGKILL))
	b.expectResumed(b.B, killed)
	b.recovered = time.Now()
	runPeriods := b.recorder.GuestRunPeriods()
	downtime := runPeriods[len(runPeriods)-1].FirstSeen.Sub(runPeriods[len(runPeriods)-2].LastSeen)
	t.Logf("downtime %v", downtime.Round(time.Millisecond))
	// The test does not check the downtime, which depends on the load of the machine. vmctl only
	// promises that the owner transfers ownership, so that the peer does not wait for the lease to
	// expire.
	switchover := false
	b.must(b.B.API().Events(t.Context(), api.EventFilter{Since: killed}, func(e api.Event) error {
		switchover = switchover || e.Kind == "recovery-starts" && strings.Contains(e.Message, "it was switched over")
		return nil
	}))
	if !switchover {
		t.Error("the peer resumed the guest without a switchover: it waited for the lease to expire")
	}
	b.waitSynced(b.B)
	b.waitUntilStable()
	b.panicAndExpectReboot(b.B)
}

// panicAndExpectReboot panics the guest's kernel, and checks that the guest reboots although its
// crash policy is to resume an earlier state.
func (b *testbed) panicAndExpectReboot(on *lab.Host) {
	b.t.Helper()
	last, _, _ := b.recorder.LastGuestStatus()
	crashed := time.Now()
	b.must(b.PanicGuest(b.t.Context()))
	runPeriod, err := b.recorder.WaitForGuestRunningOn(b.t.Context(), on.Name, crashed, time.Minute)
	b.must(err)
	if runPeriod.BootID == last.Token {
		b.t.Errorf("the guest resumed with %+v, want a reboot", runPeriod)
	}
	b.expectWhyContains(on, "guest-panicked", "it was rolled back", "has crashed again")
}

// TestCrashRestoresSnapshot hangs the kernel of an unprotected guest. The guest must resume from
// the last snapshot taken before the hang, and its final state must be saved as a snapshot. After a
// second crash the guest must reboot.
func TestCrashRestoresSnapshot(t *testing.T) {
	cmdline := lab.GuestKernelCmdline() + " guest.agent=1 panic=0 module_blacklist=pvpanic_pci"
	b := newTestbed(t, "--protection", "none", "--on-crash", "snapshot", "--hang-timeout", "10", "--append", cmdline, "--initrd", files.GuestAgentInitrd)
	_, err := b.A.WaitForGuestState(t.Context(), 20*time.Second, guestAgentResponds)
	b.must(err)
	taken, counter := b.takeSnapshot(b.A, "good")
	b.waitForSteps(60) // the snapshot must clearly predate the hang, which vmctl dates by polls 2 s apart
	b.recorder.ExpectSnapshotRestore()
	hung := time.Now()
	b.must(b.PanicGuest(t.Context()))
	b.must(lab.Eventually(t.Context(), 30*time.Second, func() error {
		if _, _, lastSeen := b.recorder.LastGuestStatus(); time.Since(lastSeen) < 2*time.Second {
			return errors.New("it works")
		}
		return nil
	}))
	_, err = b.A.RunVmctl(t.Context(), "snapshot", "create", lab.GuestName, "hung")
	b.must(err)
	runPeriod, err := b.recorder.WaitForGuestRunningOn(t.Context(), b.A.Name, hung.Add(2*time.Second), time.Minute)
	b.must(err)
	t.Logf("recovered after %v", runPeriod.FirstSeen.Sub(hung).Round(time.Millisecond))
	if runPeriod.BootID != b.initial.Token || runPeriod.FirstStep < counter || runPeriod.FirstStep > counter+5 {
		t.Errorf("the guest resumed with %+v, snapshot %s has counter %d", runPeriod, taken.Name, counter)
	}
	b.expectWhyContains(b.A, "has hung", "resumes from its last snapshot")
	list, err := b.A.API().Snapshots(t.Context(), lab.GuestName)
	b.must(err)
	if len(list) != 3 {
		t.Errorf("the crashed state was not saved as a snapshot: %+v", list)
	}
	again := time.Now()
	b.must(lab.SignalProcess(b.A.ActiveQEMUPID(t.Context(), b.vm.UUID), syscall.SIGKILL))
	runPeriod, err = b.recorder.WaitForGuestRunningOn(t.Context(), b.A.Name, again, time.Minute)
	b.must(err)
	if runPeriod.BootID == b.initial.Token {
		t.Errorf("after the second crash the guest continued with %+v", runPeriod)
	}
}

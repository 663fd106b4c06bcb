//go:build long

package e2e

import (
	"errors"
	"fmt"
	"os"
	"reflect"
	"regexp"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestLoadHistoryOfTheRelease waits for the release's first load sample, which takes up to two
// minutes, and checks that the sample is unchanged after the upgrade.
func TestLoadHistoryOfTheRelease(t *testing.T) {
	b := releasedTestbed(t)
	history := func() ([]api.LoadPoint, error) {
		all, err := api.LoadClient{Client: b.A.API()}.History(t.Context(), b.began.Add(-time.Minute), api.MostLoadPoints)
		if err == nil && len(all.Points) == 0 {
			err = errors.New("the history of load is empty")
		}
		return all.Points, err
	}
	var before []api.LoadPoint
	b.must(lab.Eventually(t.Context(), 3*time.Minute, func() (err error) { before, err = history(); return err }))
	b.upgrade(b.A)
	after, err := history()
	b.must(err)
	if !reflect.DeepEqual(after[0], before[0]) {
		t.Errorf("the release stored %+v, the current version reads %+v", before[0], after[0])
	}
}

// TestRollingUpgrade upgrades one host to the QEMU named by VMCTL_NEWER_QEMU (`make newer-qemu`).
// If VMCTL_RELEASED names the program of the latest release, the test also upgrades a host from that
// version. The guest must be protected and fail over in both directions.
func TestRollingUpgrade(t *testing.T) {
	newer, released, currentBinary := os.Getenv("VMCTL_NEWER_QEMU"), os.Getenv("VMCTL_RELEASED"), ""
	if newer == "" {
		t.Fatal("VMCTL_NEWER_QEMU does not name a second QEMU")
	}
	b := disposableTestbed(t, &labKind{prepare: func(l *lab.Lab) error {
		if currentBinary = l.VmctlPath; released != "" {
			l.VmctlPath = released
		}
		return nil
	}, flags: []string{"--protection", "resume", "--display", "vnc", "--cpus", "2"}})
	b.waitSynced(b.A)

	b.VmctlPath = currentBinary
	wrapper, err := os.ReadFile(b.B.DefaultQEMUPath())
	b.must(err)
	b.B.DisableQEMUSandbox = true
	b.must(b.B.InstallScript("qemu-system-x86_64", regexp.MustCompile(`exec \S+`).ReplaceAllLiteralString(string(wrapper), "exec "+newer)))
	b.must(b.B.SignalAgent(syscall.SIGTERM))
	b.waitForAgentExit(b.B)
	b.must(b.B.StartAgent(t.Context()))
	for _, h := range []*lab.Host{b.A, b.B} {
		status, err := h.API().Status(t.Context())
		b.must(err)
		program, err := os.Readlink(fmt.Sprintf("/proc/%d/exe", status.Node.PID))
		b.must(err)
		t.Logf("%s has %s and QEMU %s", h.Name, program, status.Node.QEMU)
	}

	for _, hosts := range [][2]*lab.Host{{b.A, b.B}, {b.B, b.A}} {
		owner, other := hosts[0], hosts[1]
		_, err := owner.WaitForGuestState(t.Context(), time.Minute, effectiveProtection("resume"))
		b.must(err)
		b.lastSynced, err = owner.WaitForGuestState(t.Context(), time.Minute, lab.ReplicaSyncedSince(time.Now()))
		b.must(err)
		cut := time.Now()
		b.must(owner.PowerCut(t.Context()))
		b.expectResumed(other, cut)
		t.Log(b.lastEventMessage(other, "guest-resumed"))
		b.must(owner.PowerOn(t.Context()))
	}
}

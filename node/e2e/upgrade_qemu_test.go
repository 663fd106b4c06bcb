//go:build long

package e2e

import (
	"fmt"
	"os"
	"regexp"
	"syscall"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// TestRollingUpgrade upgrades one host to the QEMU named by VMCTL_NEWER_QEMU (`make newer-qemu`).
// If VMCTL_RELEASED names an earlier vmctl, the test also upgrades the hosts one by one from that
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

//go:build long

package e2e

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// effectiveProtection returns a WaitForGuestState condition that requires the guest's current
// protection to be level.
func effectiveProtection(level string) func(api.VM) error {
	return func(v api.VM) error {
		if v.Protection.Now != level {
			return fmt.Errorf("it is covered as %q, replica %+v, trial %+v", v.Protection.Now, v.Replica, v.Replica.Trial)
		}
		return nil
	}
}

// TestStateWouldNotLoad gives the peer a QEMU whose CPU lacks features that the guest has seen. The
// guest must not be shown as protected by resume until that QEMU is upgraded. After the upgrade, a
// failover must resume the guest.
func TestStateWouldNotLoad(t *testing.T) {
	const lesser = "args=(); for a in \"$@\"; do [ \"$last\" != -cpu ] || a=qemu64; args+=(\"$a\"); last=$a; done\nexec %s \"${args[@]}\"\n"
	b := disposableTestbed(t, &labKind{prepare: func(l *lab.Lab) error {
		return l.B.InstallScript("qemu-system-x86_64", fmt.Sprintf(lesser, l.B.DefaultQEMUPath()))
	}, flags: []string{"--protection", "resume"}})
	b.waitForAlarm(b.A, "state-would-not-load", true)
	v, err := b.A.WaitForGuestState(t.Context(), 20*time.Second, effectiveProtection("restart"))
	b.must(err)
	if v.Replica.Trial.State != api.TrialRefused || !strings.Contains(v.Replica.Trial.Reason, "the CPU lacks features") {
		t.Errorf("trial: %+v", v.Replica.Trial)
	}
	status, err := b.A.API().Status(t.Context())
	b.must(err)
	if t.Log(status.Summary); status.Protected || !strings.Contains(status.Summary, "would be booted, not resumed") {
		t.Errorf("protected: %t, %s", status.Protected, status.Summary)
	}

	b.must(b.B.InstallScript("qemu-system-x86_64", fmt.Sprintf("exec %s \"$@\"\n", b.B.DefaultQEMUPath())))
	_, err = b.A.WaitForGuestState(t.Context(), time.Minute, effectiveProtection("resume"))
	b.must(err)
	b.waitForAlarm(b.A, "state-would-not-load", false)
	b.lastSynced, err = b.A.WaitForGuestState(t.Context(), time.Minute, lab.ReplicaSyncedSince(time.Now()))
	b.must(err)
	cut := time.Now()
	b.must(b.A.PowerCut(t.Context()))
	b.expectResumed(b.B, cut)
}

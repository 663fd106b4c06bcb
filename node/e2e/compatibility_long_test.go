//go:build long

package e2e

import (
	"errors"
	"fmt"
	"os/exec"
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

// TestDryRunChecksCompatibility checks that a migration dry run reports a peer QEMU that cannot
// load the guest's state, even for an unprotected guest.
func TestDryRunChecksCompatibility(t *testing.T) {
	b := disposableTestbed(t, &labKind{prepare: prepareFaults, flags: []string{"--protection", "none"}})
	b.must(b.B.SetIncompatibleQEMU(true))
	for _, incompatible := range []bool{true, false} {
		if !incompatible { // replacing the peer's QEMU must trigger a new compatibility check
			b.must(b.B.InstallScript("qemu-system-x86_64", fmt.Sprintf("exec %s \"$@\"\n", b.B.DefaultQEMUPath())))
		}
		for _, mode := range []string{"precopy", "postcopy"} {
			out, err := b.A.RunVmctl(t.Context(), "migrate", lab.GuestName, "--dry-run", "--mode", mode)
			refused := err != nil && strings.Contains(err.Error(), "its partner cannot load its state")
			if refused != incompatible || !incompatible && !strings.Contains(out, "can be migrated to node b") {
				t.Errorf("%s, another QEMU: %t: %s, %v", mode, incompatible, out, err)
			}
		}
	}
	if events, err := b.A.RunVmctl(t.Context(), "events", "--vm", lab.GuestName); err != nil || !strings.Contains(events, "state-tried") {
		t.Errorf("no compatibility check was recorded: %s, %v", events, err)
	}
}

// addBridge creates a bridge on a host.
func (b *testbed) addBridge(h *lab.Host, name string) {
	b.t.Helper()
	for _, args := range [][]string{{"add", name, "type", "bridge"}, {"set", name, "up"}} {
		out, err := exec.CommandContext(b.t.Context(), "ip", append([]string{"-n", h.NetNamespace(), "link"}, args...)...).CombinedOutput()
		if err != nil {
			b.t.Fatalf("%v: %s", err, out)
		}
	}
}

// TestBridgeMissingOnThePeer checks that a guest is reported as unprotected if the peer lacks its
// bridge. If the owner fails anyway, the guest must wait on the peer until the bridge exists, and
// then resume with its memory.
func TestBridgeMissingOnThePeer(t *testing.T) {
	b := newTestbed(t, "--protection", "resume")
	ctx := t.Context()
	b.waitSynced(b.A)
	b.addBridge(b.A, "till0")
	_, err := b.A.CreateIdleGuest(ctx, "till", files, "--protection", "resume", "--nic", "bridge=till0")
	b.must(err)
	waitForTill := func(h *lab.Host, condition func(api.VM) error) {
		t.Helper()
		b.must(lab.Eventually(ctx, time.Minute, func() error {
			v, err := h.API().VM(ctx, "till")
			if err != nil {
				return err
			}
			return condition(v)
		}))
	}
	waitForTill(b.A, func(v api.VM) error {
		if v.Replica == nil || v.Replica.State != "synced" || !strings.Contains(v.Replica.Lacks, "till0") || v.Covered() != "none" {
			return fmt.Errorf("its replica is %+v", v.Replica)
		}
		return nil
	})
	status, err := b.A.API().Status(ctx)
	b.must(err)
	if status.Protected || !strings.Contains(status.Summary, "till0") {
		t.Errorf("the status reports protected %t: %s", status.Protected, status.Summary)
	}
	cut := b.powerCut(b.A)
	b.expectResumed(b.B, cut)
	waitForTill(b.B, func(v api.VM) error {
		if v.Owner != b.B.Name || v.State != "stopped" || !strings.Contains(v.Reason, "till0") {
			return fmt.Errorf("it is %s at %s: %s", v.State, v.Owner, v.Reason)
		}
		return nil
	})
	b.addBridge(b.B, "till0")
	waitForTill(b.B, func(v api.VM) error {
		if v.State != "running" {
			return fmt.Errorf("it is %s: %s", v.State, v.Reason)
		}
		return nil
	})
	resumed := false
	b.must(b.B.API().Events(ctx, api.EventFilter{VM: "till"}, func(e api.Event) error {
		resumed = resumed || e.Kind == "guest-resumed"
		if e.Kind == "guest-started" {
			return errors.New("it was booted: " + e.Message)
		}
		return nil
	}))
	if !resumed {
		t.Error("the guest is running, but was not resumed")
	}
}

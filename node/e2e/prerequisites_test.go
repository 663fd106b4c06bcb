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

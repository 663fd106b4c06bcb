//go:build long

package e2e

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestRecoveryOrderAndFailback cuts the power of a host with three guests, which the peer must
// resume in the configured order. When the host returns, the guest with failback enabled must
// return to it without losing any work.
func TestRecoveryOrderAndFailback(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	ctx := t.Context()
	_, err := b.A.CreateIdleGuest(ctx, "batch", files, "--protection", "resume", "--priority", "-5")
	b.must(err)
	_, err = b.A.CreateIdleGuest(ctx, "db", files, "--protection", "resume")
	b.must(err)
	_, err = b.A.RunVmctl(ctx, "vm", "set", lab.GuestName, "--after", "db", "--home", b.A.Name, "--failback", "when-synced", "--failback-delay", "2")
	b.must(err)
	b.onReset("vm", "set", lab.GuestName, "--after", "", "--failback", "never", "--failback-delay", "30")
	for _, name := range []string{"batch", "db", lab.GuestName} {
		b.must(lab.Eventually(ctx, time.Minute, func() error {
			v, err := b.A.API().VM(ctx, name)
			if err != nil {
				return err
			}
			return lab.ReplicaSynced(v)
		}))
	}

	cut := b.powerCut(b.A)
	b.expectResumed(b.B, cut)
	var order []string
	b.must(lab.Eventually(ctx, 30*time.Second, func() error {
		if order = b.eventOrder(b.B, "guest-resumed"); len(order) != 3 {
			return fmt.Errorf("resumed so far: %v", order)
		}
		return nil
	}))
	if want := []string{"db", lab.GuestName, "batch"}; !slices.Equal(order, want) {
		t.Errorf("resumed in the order %v, want %v", order, want)
	}
	if waited := b.eventOrder(b.B, "recovery-waits"); !slices.Contains(waited, lab.GuestName) && !slices.Contains(waited, "batch") {
		t.Errorf("no event reports that a guest waited for another: %v", waited)
	}

	back := time.Now()
	b.must(b.A.PowerOn(ctx))
	home, err := b.recorder.WaitForGuestRunningOn(ctx, b.A.Name, back, 2*time.Minute)
	b.must(err)
	status, err := b.WaitForGuestResponse(ctx, 10*time.Second)
	b.must(err)
	if status.Token != b.initial.Token || status.Broken {
		t.Errorf("the guest was restarted or is corrupt: first %+v, now %+v", b.initial, status)
	}
	runPeriods := b.recorder.GuestRunPeriods()
	away := runPeriods[len(runPeriods)-2]
	if away.Node != b.B.Name || home.FirstStep <= away.LastStep {
		t.Errorf("work was lost during failback: before %+v, after %+v", away, home)
	}
	t.Logf("failed back %.1f s after power was restored; step %d before, %d after", home.FirstSeen.Sub(back).Seconds(), away.LastStep, home.FirstStep)
	b.must(lab.Eventually(ctx, 10*time.Second, func() error {
		if !slices.Contains(b.eventOrder(b.B, "failback-done"), lab.GuestName) {
			return fmt.Errorf("no event says that the guest is home")
		}
		return nil
	}))
	for _, name := range []string{"db", "batch"} {
		if v, err := b.B.API().VM(ctx, name); err != nil || v.Owner != b.B.Name || v.Home != b.A.Name {
			t.Errorf("%s should not have migrated: owner %s, home %s, %v", name, v.Owner, v.Home, err)
		}
	}
	for _, name := range []string{"db", "batch"} {
		for _, verb := range []string{"kill", "rm"} {
			_, err := b.B.RunVmctl(ctx, "vm", verb, name)
			b.must(err)
		}
	}
}

// eventOrder returns the guest names in a host's events of one kind, oldest first.
func (b *testbed) eventOrder(h *lab.Host, kind string) (names []string) {
	b.t.Helper()
	err := h.API().Events(b.t.Context(), api.EventFilter{Since: b.began}, func(e api.Event) error {
		if e.Kind == kind {
			names = append(names, e.VM)
		}
		return nil
	})
	b.must(err)
	return names
}

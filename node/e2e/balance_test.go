package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// cli runs a vmctl command line that must succeed, and returns its output.
func (b *testbed) cli(on *lab.Host, line string) string {
	b.t.Helper()
	out, err := on.RunVmctl(b.t.Context(), strings.Fields(line)...)
	b.must(err)
	return out
}

// waitForAdvice waits until a node advises migrating the given guest ("" for none) and the advice
// contains all the fragments.
func (b *testbed) waitForAdvice(on *lab.Host, guest string, fragments ...string) (advice api.BalanceRecommendation) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), time.Minute, func() error {
		out, err := on.RunVmctl(b.t.Context(), "--output", "json", "balance")
		advice = api.BalanceRecommendation{}
		if err = errors.Join(err, json.Unmarshal([]byte(out), &advice)); err != nil {
			return err
		}
		for _, fragment := range fragments {
			if !strings.Contains(out, fragment) {
				return fmt.Errorf("no %q in %s", fragment, out)
			}
		}
		if advice.VM != guest {
			return fmt.Errorf("%q is to move, not %q: %s", advice.VM, guest, out)
		}
		return nil
	}))
	return advice
}

// TestBalance checks that a host under memory pressure proposes its only movable guest, and
// migrates it only after automatic balancing is enabled. The guest must not migrate back, and
// pinned and anti-affine guests must stay.
func TestBalance(t *testing.T) {
	b := disposableTestbed(t, &labKind{flags: []string{"--protection", "resume"}, prepare: func(l *lab.Lab) error {
		const config = "thresholds: {balance-memory: 20, balance-after: 2s}\n"
		return errors.Join(l.A.AppendAgentConfig(config), l.B.AppendAgentConfig(config))
	}})
	ctx := t.Context()
	fakeLoad := func(onA, onB float64) {
		b.must(errors.Join(lab.FakeHostLoad(ctx, b.A, onA), lab.FakeHostLoad(ctx, b.B, onB)))
	}
	b.cli(b.B, "vm create dns2 --memory 16M")
	b.cli(b.A, "vm create dns1 --memory 16M --apart-from dns2 --start")
	b.cli(b.A, "vm create fixed --memory 16M --pinned --start")
	fakeLoad(0.15, 0.05)
	b.waitForAdvice(b.A, "", "both hosts are below")

	fakeLoad(0.4, 0.05)
	advice := b.waitForAdvice(b.B, lab.GuestName, "it is pinned", "kept apart from dns2")
	if h := advice.Hosts; advice.Auto || advice.To != b.B.Name || advice.Bytes < 16<<20 || !h[0].Fits || !h[1].Fits || h[0].MemoryAfter <= h[0].Memory {
		t.Errorf("%+v", advice)
	}
	b.waitForAdvice(b.A, lab.GuestName)
	t.Log("\n" + b.cli(b.A, "balance"))
	if v := b.waitSynced(b.A); v.Owner != b.A.Name {
		t.Fatal("the guest was migrated automatically")
	}

	allowed := time.Now()
	b.cli(b.B, "balance --auto on") // set on host b; host a migrates the guest, so it must receive the setting
	_, err := b.recorder.WaitForGuestRunningOn(ctx, b.B.Name, allowed, 2*time.Minute)
	b.must(err)
	b.expectResumed(b.B, allowed)
	b.expectEvent(b.A, "balance-moves")
	b.waitSynced(b.B)
	b.waitForAdvice(b.A, "", "none of its guests", "it is pinned", "kept apart from dns2")
	fakeLoad(0.05, 0.4)
	b.waitForAdvice(b.A, "", "it was migrated within the last 6 hours")
	for name, owner := range map[string]*lab.Host{"dns1": b.A, "fixed": b.A, lab.GuestName: b.B} {
		if v, err := b.A.API().VM(ctx, name); err != nil || v.Owner != owner.Name || v.State != "running" {
			t.Errorf("%s is %s on %s: %v", name, v.State, v.Owner, err)
		}
	}
	used, err := b.B.API().Usage(ctx)
	if err != nil || len(used.Guests) != 1 || used.Guests[0].CPUs != 1 || used.Guests[0].DiskBytes == 0 {
		t.Errorf("guest usage: %+v, %v", used.Guests, err)
	}
}

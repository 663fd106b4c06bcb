package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestMigrate live-migrates a guest at the protection levels none, restart and resume. The guest
// must lose no work and keep its protection level. An unprotected guest must leave no files on the
// source.
func TestMigrate(t *testing.T) {
	b := newTestbed(t, "--protection", "none", "--disk", "size=16M,format=qcow2")
	owner, other := b.A, b.B
	for _, level := range []string{"none", "restart", "resume"} {
		_, err := owner.RunVmctl(t.Context(), "vm", "set", lab.GuestName, "--protection", level)
		b.must(err)
		if level != "none" {
			b.waitSynced(owner)
		}
		began := time.Now()
		// Either node accepts the request.
		m, err := other.API().Migrate(t.Context(), lab.GuestName, api.MigrationOptions{}, func(api.Migration) error { return nil })
		b.must(err)
		runPeriod, err := b.recorder.WaitForGuestRunningOn(t.Context(), other.Name, began, 10*time.Second)
		b.must(err)
		runPeriods := b.recorder.GuestRunPeriods()
		before := runPeriods[len(runPeriods)-2]
		if runPeriod.BootID != b.initial.Token || runPeriod.FirstStep != before.LastStep+1 {
			t.Errorf("%s: the guest was restarted or lost work: %+v, then %+v", level, before, runPeriod)
		}
		downtime := runPeriod.FirstSeen.Sub(before.LastSeen).Round(time.Millisecond)
		t.Logf("%s: migrated in %v, downtime %v: %+v", level, time.Since(began).Round(time.Millisecond), downtime, m)
		b.must(lab.Eventually(t.Context(), 20*time.Second, func() error { return b.checkMigrated(owner, other, level) }))
		owner, other = other, owner
	}
}

// checkMigrated fails until the destination owns and runs the guest at the given protection level
// and, for an unprotected guest, the source has removed its files.
func (b *testbed) checkMigrated(from, to *lab.Host, level string) error {
	v, err := to.GetTestGuest(b.t.Context())
	if err != nil {
		return err
	}
	var leftovers []string
	for _, dir := range []string{"disks", "boot"} {
		files, _ := filepath.Glob(filepath.Join(from.StateDir(), "guests", b.vm.UUID, dir, "*")) // the pattern is valid
		leftovers = append(leftovers, files...)
	}
	switch {
	case v.Owner != to.Name || v.State != "running" || v.Protection.Level != level || v.Home != to.Name:
		return api.Errorf(api.Failed, "%s: owner %s, %s, protection %s, home %s", level, v.Owner, v.State, v.Protection.Level, v.Home)
	case level == "none" && len(leftovers) > 0:
		return api.Errorf(api.Failed, "%v are left on %s", leftovers, from.Name)
	}
	return nil
}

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

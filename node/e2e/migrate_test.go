package e2e

import (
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

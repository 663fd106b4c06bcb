package backup

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/snapshot"
	"vmctl/vm/host"
)

// TestRestoreTestReadsTarget checks that a restore test reads the target even if a local copy
// exists, and that a copy in another target still counts as good.
func TestRestoreTestReadsTarget(t *testing.T) {
	b, disk := newFixture(t), randomBytes(1, 1<<16)
	b.Commands.CheckpointRAMBudget = &host.CheckpointRAMBudget{}
	dir := b.addDirectoryTarget("nas")
	b.addDirectoryTarget("usb")
	snap := b.snapshot("web", "first", disk)
	both := []storedBackup{b.backup("nas", snap), b.backup("usb", snap)}
	b.expectBackup("nas", snap, disk) // also loads its blocks into the cache
	b.must(os.RemoveAll(filepath.Join(dir, "packs")))
	work, err := b.TestBackup(t.Context(), "web", api.BackupTestOptions{Place: "nas", Force: true}, ignoreWork)
	if err != nil || !strings.Contains(work.Trial.Failed, "damaged in place nas") {
		t.Fatalf("%+v, %v", work.Trial, err)
	}
	if left, err := goodBackups(b.Manager, both); err != nil || len(left) != 1 || left[0].target.Name != "usb" {
		t.Errorf("good backups: %+v, %v", left, err)
	}
}

// TestWeeklyRestoreTest checks that one guest is tested at a time and that tests repeat after a
// week. Guests that are too large for the host, or that show no sign of having booted, are skipped.
// The backups are damaged so that no guest has to boot.
func TestWeeklyRestoreTest(t *testing.T) {
	b := newFixture(t)
	b.Commands.CheckpointRAMBudget = &host.CheckpointRAMBudget{}
	dir, names := b.addDirectoryTarget("nas"), []string{"large", "mute", "till", "web"}
	for _, name := range names {
		b.backup("nas", b.snapshot(name, "first", randomBytes(1, 1<<16), func(r *snapshot.Record) {
			if name == "large" {
				r.Bytes = 1 << 60
			}
		}))
		if console := b.addGuest(name).Layout.SerialLogPath(); name != "mute" {
			b.must(os.MkdirAll(filepath.Dir(console), 0o700))
			b.must(os.WriteFile(console, []byte(loginPrompt), 0o600))
		}
	}
	b.corrupt(dir, "packs/*/*")
	last := map[string]time.Time{}
	for _, round := range []struct {
		after  time.Duration
		tested string
	}{{0, "till"}, {restoreTestPollInterval, "web"}, {restoreTestInterval - time.Hour, ""}, {restoreTestInterval + time.Hour, "till"}} {
		testNextDue(t.Context(), b.Manager, time.Now().Add(round.after))
		tested := ""
		for _, name := range names {
			if result := b.GuestBackupStatus(name + "-uuid").Tried; result != nil && !result.Time.Equal(last[name]) {
				tested, last[name] = tested+name, result.Time.Time
			}
		}
		if tested != round.tested {
			t.Errorf("after %v: tested %q, want %q", round.after, tested, round.tested)
		}
	}
}

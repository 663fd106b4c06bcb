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
func TestTrialReadsThePlace(t *testing.T) {
	b, disk := newBench(t), noise(1, 1<<16)
	b.Commands.Budget = &host.Budget{}
	dir := b.directory("nas")
	b.directory("usb")
	one := b.snapshot("web", "first", disk)
	both := []there{b.backup("nas", one), b.backup("usb", one)}
	b.has("nas", one, disk) // also loads its blocks into the cache
	b.must(os.RemoveAll(filepath.Join(dir, "packs")))
	work, err := b.TestBackup(t.Context(), "web", api.BackupTestOptions{Place: "nas", Force: true}, unheard)
	if err != nil || !strings.Contains(work.Trial.Failed, "damaged in place nas") {
		t.Fatalf("%+v, %v", work.Trial, err)
	}
	if left, err := good(b.Backups, both); err != nil || len(left) != 1 || left[0].place.Name != "usb" {
		t.Errorf("good are %+v, %v", left, err)
	}
}

// TestWeeklyRestoreTest checks that one guest is tested per round, that silent or oversized guests
// are skipped, and that tests repeat after a week. The backups are damaged so that no guest has to
// boot.
func TestWeeklyTrial(t *testing.T) {
	b := newBench(t)
	b.Commands.Budget = &host.Budget{}
	dir, names := b.directory("nas"), []string{"large", "mute", "till", "web"}
	for _, name := range names {
		b.backup("nas", b.snapshot(name, "first", noise(1, 1<<16), func(r *snapshot.Record) {
			if name == "large" {
				r.Bytes = 1 << 60
			}
		}))
		if console := b.guest(name).Layout.SerialLog(); name != "mute" {
			b.must(os.MkdirAll(filepath.Dir(console), 0o700))
			b.must(os.WriteFile(console, []byte(login), 0o600))
		}
	}
	b.flip(dir, "packs/*/*")
	last := map[string]time.Time{}
	for _, look := range []struct {
		after time.Duration
		tried string
	}{{0, "till"}, {trialLook, "web"}, {trialEvery - time.Hour, ""}, {trialEvery + time.Hour, "till"}} {
		tryNext(t.Context(), b.Backups, time.Now().Add(look.after))
		tried := ""
		for _, name := range names {
			if trial := b.Known(name + "-uuid").Tried; trial != nil && !trial.Time.Equal(last[name]) {
				tried, last[name] = tried+name, trial.Time.Time
			}
		}
		if tried != look.tried {
			t.Errorf("after %v: tried is %q, not %q", look.after, tried, look.tried)
		}
	}
}

package backup

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service/snapshots"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot"
	"vmctl/vm/specs"
)

// TestNameIsCheckedBeforeDownload checks that an invalid name fails before the download, which may
// take hours.
func TestNameIsCheckedBeforeDownload(t *testing.T) {
	b, other := newFixture(t), newFixture(t)
	dir := t.TempDir()
	for _, node := range []*fixture{b, other} {
		_, err := node.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir, Key: "key"})
		b.Must(err)
	}
	_, err := b.copyAndRecord(t.Context(), b.target("nas"), b.snapshot("web", "first", snapshotstest.RandomBytes(1, 1<<20)), ignoreProgress)
	b.Must(err)
	_, err = other.RestoreBackup(t.Context(), "web", api.BackupRestoreOptions{As: "Web 2"}, func(api.BackupProgress) {})
	if snapshotstest.ErrorCode(err) != api.Usage || !strings.Contains(fmt.Sprint(err), `name "Web 2"`) {
		t.Errorf("an invalid guest name: %v", err)
	}
	store, err := other.Local.Open(t.Context())
	b.Must(err)
	if list, err := store.List(t.Context()); err != nil || len(list) > 0 {
		t.Errorf("the backup was downloaded despite the invalid name: %+v, %v", list, err)
	}
}

func TestTemplateIsNotRestoredToBeStarted(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("nas")
	b.backup("nas", b.snapshot("former", "first", snapshotstest.RandomBytes(1, 4096)))
	b.backup("nas", b.snapshot("removed", "first", snapshotstest.RandomBytes(2, 4096), func(r *snapshot.Record) { r.Spec.Template = true }))
	b.Host.Guests.Add(b.Host.Guests.NewGuest(specs.Spec{Name: "renamed", UUID: "former-uuid", Template: true}))
	for _, name := range []string{"renamed", "removed"} {
		_, err := b.RestoreBackup(t.Context(), name, api.BackupRestoreOptions{Start: true}, func(api.BackupProgress) { t.Error("the restore has begun") })
		if snapshotstest.ErrorCode(err) != api.Conflict || !strings.Contains(fmt.Sprint(err), "restore "+name+": it is a template") {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// TestRestoreTestReadsTarget checks that a restore test reads the target even if a local copy
// exists, and that a copy in another target still counts as good.
func TestRestoreTestReadsTarget(t *testing.T) {
	b, disk := newFixture(t), snapshotstest.RandomBytes(1, 1<<16)
	dir := b.addDirectoryTarget("nas")
	b.addDirectoryTarget("usb")
	snap := b.snapshot("web", "first", disk)
	both := []storedBackup{b.backup("nas", snap), b.backup("usb", snap)}
	b.expectBackup("nas", snap, disk) // also loads its blocks into the cache
	b.Must(os.RemoveAll(filepath.Join(dir, "packs")))
	work, err := b.TestBackup(t.Context(), "web", api.BackupTestOptions{Place: "nas", Force: true}, ignoreWork)
	if err != nil || !strings.Contains(work.Trial.Failed, "damaged in target nas") {
		t.Fatalf("%+v, %v", work.Trial, err)
	}
	if left, err := b.catalog.goodBackups(both); err != nil || len(left) != 1 || left[0].target.Name != "usb" {
		t.Errorf("good backups: %+v, %v", left, err)
	}
}

// TestWeeklyRestoreTest checks that one guest is tested at a time and that tests repeat after a
// week. Guests that are too large for the host, or that show no sign of having booted, are skipped.
// The backups are damaged so that no guest has to boot.
func TestWeeklyRestoreTest(t *testing.T) {
	b := newFixture(t)
	dir, names := b.addDirectoryTarget("nas"), []string{"large", "mute", "till", "web"}
	for _, name := range names {
		b.backup("nas", b.snapshot(name, "first", snapshotstest.RandomBytes(1, 1<<16), func(r *snapshot.Record) {
			if name == "large" {
				r.Bytes = 1 << 60
			}
		}))
		if console := b.AddGuest(name).Layout.SerialLogPath(); name != "mute" {
			b.Must(os.MkdirAll(filepath.Dir(console), 0o700))
			b.Must(os.WriteFile(console, []byte(snapshots.LoginPrompt), 0o600))
		}
	}
	b.corrupt(dir, "packs/*/*")
	last := map[string]time.Time{}
	for _, round := range []struct {
		after  time.Duration
		tested string
	}{{0, "till"}, {restoreTestPollInterval, "web"}, {restoreTestInterval - time.Hour, ""}, {restoreTestInterval + time.Hour, "till"}} {
		b.testNextDue(t.Context(), time.Now().Add(round.after))
		tested := ""
		for _, name := range names {
			if result := b.catalog.GuestBackupStatus(name + "-uuid").Tried; result != nil && !result.Time.Equal(last[name]) {
				tested, last[name] = tested+name, result.Time.Time
			}
		}
		if tested != round.tested {
			t.Errorf("after %v: tested %q, want %q", round.after, tested, round.tested)
		}
	}
}

func TestRestoreTestThatCannotRunIsReportedWeekly(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("nas")
	b.backup("nas", b.snapshot("large", "first", snapshotstest.RandomBytes(1, 1<<16), func(r *snapshot.Record) { r.Bytes = 1 << 60 }))
	console := b.AddGuest("large").Layout.SerialLogPath()
	b.Must(os.MkdirAll(filepath.Dir(console), 0o700))
	b.Must(os.WriteFile(console, []byte(snapshots.LoginPrompt), 0o600))

	began := time.Now()
	for day := range 16 {
		b.testNextDue(t.Context(), began.Add(time.Duration(day)*24*time.Hour))
		b.Events.Journal.Flush()
		logged, err := b.Events.Journal.EventsAfter(0)
		b.Must(err)

		reports := slices.DeleteFunc(logged, func(e api.Event) bool { return e.Kind != "backup-untested" })
		if len(reports) != day/7 {
			t.Fatalf("on day %d, the reports are %+v", day, reports)
		}
		for _, report := range reports {
			if !strings.Contains(report.Message, "of disk space") {
				t.Fatalf("%q gives no reason", report.Message)
			}
		}
	}
}

// TestUserGuestWithTestPrefix checks that a user's guest with the name and spec of a test guest is
// backed up and not removed.
func TestUserGuestWithTestPrefix(t *testing.T) {
	b := newFixture(t)
	g := b.Host.Guests.NewGuest(specs.Spec{
		Name: testGuestPrefix + "database", UUID: "0b6f3c1e-7a52-4d08-9c33-5e1f2a4b6c7d", CPUs: 1,
		Protection: specs.Protection{Level: specs.ProtectNone}, Restart: specs.Restart{Policy: specs.RestartNever},
	})
	g.SetOwner("a", 1)
	b.Host.Guests.Add(g)
	if effectivePlan([]records.BackupPlan{{Schedule: "daily"}}, g) == nil {
		t.Fatal("the user's guest has no backup plan")
	}
	b.removeStaleTestGuests(t.Context())
	if b.Host.Guests.Get(g.ID) == nil || g.State().Removed() {
		t.Error("the user's guest was removed as a stale test guest")
	}
}

// TestDueForTest checks that a restore test is due weekly in each target that has a backup.
func TestDueForTest(t *testing.T) {
	rows := []records.BackupStatus{
		{VM: "new", Target: "a", Last: testTime(1, 0)}, {VM: "new", Target: "b", Last: testTime(1, 0)}, {VM: "none", Target: "a"},
		{VM: "tried", Target: "a", Last: testTime(9, 0)},
		{VM: "tried", Target: "b", Last: testTime(1, 0), RestoreTest: &records.RestoreTest{Time: testTime(2, 0)}},
	}
	for day, want := range map[int]string{3: "new/a new/b tried/a", 8: "new/a new/b tried/a", 9: "new/a new/b tried/a tried/b"} {
		var got []string
		for _, r := range dueForTest(rows, testTime(day, 0)) {
			got = append(got, r.VM+"/"+r.Target)
		}
		if strings.Join(got, " ") != want {
			t.Errorf("day %d: got %q, want %q", day, got, want)
		}
	}
}

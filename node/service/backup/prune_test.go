package backup

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/node/state/statetest"
	"vmctl/snapshot"
	"vmctl/snapshot/schedule"
	"vmctl/vm/specs"
)

// TestExpiredBackups checks that the newest good backup and the newest tested backup are retained
// under any policy.
func TestExpiredBackups(t *testing.T) {
	var backups []storedBackup
	for day := 1; day <= 5; day++ {
		id := fmt.Sprint("day", day)
		backups = append(backups, storedBackup{Snapshot: snapshot.Snapshot{Record: snapshot.Record{ID: id, Time: testTime(day, 0)}, Key: id}})
	}
	backups[0].Description = "before the upgrade"
	tried := func(id, failed string) []records.BackupStatus {
		return []records.BackupStatus{{RestoreTest: &records.RestoreTest{ID: id, Failed: failed}}}
	}
	for _, test := range []struct {
		name    string
		policy  schedule.Policy
		known   []records.BackupStatus
		expired string
	}{
		{"no policy", schedule.Policy{}, nil, ""},
		{"last two", schedule.Policy{Last: 2}, nil, "day3 day2 day1"},
		{"tried", schedule.Policy{Last: 2}, tried("day2", ""), "day3 day1"},
		{"described", schedule.Policy{Last: 1}, nil, "day4 day3 day2"},
		{"the newest does not start", schedule.Policy{Last: 1}, tried("day5", "silent"), "day3 day2 day1"},
	} {
		var expired []string
		for _, t := range expiredBackups(test.policy, test.name == "described", backups, test.known, testTime(6, 0)) {
			expired = append(expired, t.ID)
		}
		if got := strings.Join(expired, " "); got != test.expired {
			t.Errorf("%s: expired %q, want %q", test.name, got, test.expired)
		}
	}
}

// TestFutureDatedBackup checks that a backup dated years ahead neither displaces later backups nor
// is selected instead of them.
func TestFutureDatedBackup(t *testing.T) {
	var backups []storedBackup
	var before []string
	for _, snap := range []struct {
		id   string
		time time.Time
	}{{"first", testTime(1, 0)}, {"ahead", testTime(3650, 0)}, {"second", testTime(2, 0)}, {"third", testTime(3, 0)}} {
		record := snapshot.Record{ID: snap.id, Time: snap.time, Before: before}
		backups = append(backups, storedBackup{Snapshot: snapshot.Snapshot{Record: record, Key: snap.id}})
		before = append([]string{snap.id}, before...)
	}
	slices.SortFunc(backups, func(x, y storedBackup) int { return x.Time.Compare(y.Time) })
	if newest := newestBackup(backups); newest.ID != "third" {
		t.Errorf("the newest backup is %s", newest.ID)
	}
	var expired []string
	for _, t := range expiredBackups(schedule.Policy{Last: 1}, true, backups, nil, testTime(3, 1)) {
		expired = append(expired, t.ID)
	}
	if got := strings.Join(expired, " "); got != "second first" {
		t.Errorf("expired %q", got)
	}
	if expired := expiredBackups(schedule.Policy{Last: 1}, true, backups, nil, testTime(-3650, 0)); len(expired) > 0 {
		t.Errorf("with the clock behind, expired %+v", expired)
	}
}

// TestDamagedDoNotCount checks that damaged backups do not count towards the number of backups to
// keep, but are retained for their normal period so that they can be repaired.
func TestDamagedDoNotCount(t *testing.T) {
	var backups []storedBackup
	var known []records.BackupStatus
	for day, failed := range []string{"damaged", "", "", "", "damaged", "damaged"} {
		id := fmt.Sprint(day)
		backups = append(backups, storedBackup{Snapshot: snapshot.Snapshot{Record: snapshot.Record{ID: id, Time: testTime(day, 0)}, Key: id}})
		if failed != "" {
			known = append(known, records.BackupStatus{RestoreTest: &records.RestoreTest{ID: id, Failed: failed}})
		}
	}
	for _, policy := range []schedule.Policy{{Last: 2}, {Daily: 2}} {
		expired := ""
		for _, t := range expiredBackups(policy, true, backups, known, testTime(7, 0)) {
			expired += t.ID
		}
		if expired != "10" {
			t.Errorf("%+v: expired days %q", policy, expired)
		}
	}
}

// TestRetentionWithWrongClock makes backups with the given dates, in days before now. Each descends from the
// one before, unless the guest was restored in between.
func TestRetentionWithWrongClock(t *testing.T) {
	for _, test := range []struct {
		name     string
		ages     []int
		restored bool
		keep     schedule.Policy
		want     string
	}{
		{"the clock was reset", []int{2, 1, 3000}, false, schedule.Policy{Last: 1}, "2"},
		{"it was reset after a restore", []int{2, 1, 3000}, true, schedule.Policy{Last: 1}, "2"},
		{"it is right again", []int{4, 3, 3001, 3000, 0}, false, schedule.Policy{Last: 3}, "2 3 4"},
		{"two hosts disagree", []int{4, 9, 2, 7}, true, schedule.Policy{Last: 2}, "2 3"},
		{"recent days stay", []int{5, 4, 3, 3001, 3000}, false, schedule.Policy{Daily: 2}, "1 2 3 4"},
		{"past years stay", []int{1200, 800, 400, 3000, 0}, false, schedule.Policy{Yearly: 3}, "1 2 3 4"},
		{"the clock was ahead", []int{2, -3000, 1, 0}, true, schedule.Policy{Last: 1}, "1 3"},
	} {
		t.Run(test.name, func(t *testing.T) {
			b := newFixture(t)
			b.addDirectoryTarget("nas")
			var ancestors []string
			for i, age := range test.ages {
				snap := b.snapshot("web", fmt.Sprint(i), []byte{byte(i)}, func(r *snapshot.Record) {
					r.Time, r.Before = time.Now().AddDate(0, 0, -age), ancestors
				})
				b.Must(b.queueCopy(t.Context(), snap.VM, "nas", snap))
				if b.backup("nas", snap); !test.restored {
					ancestors = snap.SelfAndAncestorIDs()
				}
			}
			_, err := b.prune(t.Context(), b.target("nas"), api.BackupPruneOptions{Keep: test.keep})
			b.Must(err)
			list, err := b.listTarget(t.Context(), b.target("nas"))
			b.Must(err)
			var kept []string
			for _, backup := range list {
				kept = append(kept, backup.Name)
			}
			if slices.Sort(kept); strings.Join(kept, " ") != test.want {
				t.Errorf("backups %v are kept, want %s", kept, test.want)
			}
			newest, warnings, err := b.selectWithWarnings(t.Context(), "web", api.BackupRestoreOptions{})
			if newest.Name != fmt.Sprint(len(test.ages)-1) || len(warnings) > 0 || err != nil {
				t.Errorf("a restore selects backup %s: %q, %v", newest.Name, warnings, err)
			}
		})
	}
}

// TestUnnumberedBackupsOfTwoBranches checks backups that an earlier release made before and after a restore,
// with a wrong clock. Nothing proves which branch is newer, so the last backup of each stays.
func TestUnnumberedBackupsOfTwoBranches(t *testing.T) {
	backup := func(id string, day int, ancestors ...string) storedBackup {
		return storedBackup{Snapshot: snapshot.Snapshot{Record: snapshot.Record{ID: id, Time: testTime(day, 0), Before: ancestors}, Key: id}}
	}
	backups := []storedBackup{backup("restored", -3000, "root"), backup("root", 1), backup("abandoned", 2, "root")}
	if expired := expiredBackups(schedule.Policy{Last: 1}, true, backups, nil, testTime(3, 0)); len(expired) != 1 || expired[0].ID != "root" {
		t.Errorf("%d backups expire, want only the root", len(expired))
	}
}

// TestBackupInUseIsRetained checks that a backup from which a guest is streaming is not pruned, and
// that its target cannot be removed.
func TestBackupInUseIsRetained(t *testing.T) {
	b := newFixture(t)
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + t.TempDir()})
	b.Must(err)
	var ids []string
	for n, name := range []string{"first", "second", "third"} {
		snap := b.snapshot("web", name, snapshotstest.RandomBytes(uint64(n), 1<<20))
		_, err := b.copyAndRecord(t.Context(), b.target("nas"), snap, ignoreProgress)
		b.Must(err)
		ids = append(ids, snap.ID)
		time.Sleep(time.Millisecond) // backups are ordered by time
	}
	g := b.Host.Guests.NewGuest(specs.Spec{Name: "again", UUID: "again-uuid"})
	b.Host.Guests.Add(g)
	statetest.SetState(g, func(s *statetest.StateFields) {
		s.Record.InstantRestore = &records.InstantRestore{Target: "nas", Backup: ids[0]}
	})
	prune := func() (removed []string) {
		t.Helper()
		work, err := b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{Keep: schedule.Policy{Last: 1}}, func(api.BackupProgress) {})
		b.Must(err)
		for _, snap := range work.Pruned.Removed {
			removed = append(removed, snap.ID)
		}
		return removed
	}
	if removed := prune(); len(removed) != 1 || removed[0] != ids[1] {
		t.Errorf("removed %q of %q", removed, ids)
	}
	if err := b.RemovePlace(t.Context(), "nas"); err == nil || !strings.Contains(err.Error(), "again is still streaming its disks from there") {
		t.Errorf("removing the target of a backup in use: got %v, want a refusal", err)
	}
	statetest.SetState(g, func(s *statetest.StateFields) { // the disks are local, but the guest has yet to resume
		s.Record.InstantRestore, s.Owner = nil, ha.NodeID(g.NodeName())
		s.Local.Restore = &records.PendingRestore{Target: "nas", From: ids[:1], Epoch: s.Epoch, Memory: true}
	})
	if removed := prune(); len(removed) > 0 {
		t.Errorf("removed %q, whose memory the next start needs", removed)
	}
	if err := b.RemovePlace(t.Context(), "nas"); err == nil || !strings.Contains(err.Error(), "again has yet to load its memory from there") {
		t.Fatalf("removing the target of that memory: got %v, want a refusal", err)
	}
	statetest.SetState(g, func(s *statetest.StateFields) { s.Local.Restore = nil })
	if removed := prune(); len(removed) != 1 || removed[0] != ids[0] {
		t.Errorf("after the backup was released, removed %q of %q", removed, ids)
	}
	b.Must(b.RemovePlace(t.Context(), "nas"))
}

func TestLocationOfARemovedTargetStaysHidden(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("nas")
	before := b.catalog.Locations()
	b.Must(b.RemovePlace(t.Context(), "nas"))
	if after := b.catalog.Locations(); len(before) == 0 || !slices.Equal(after, before) {
		t.Errorf("stored events may quote %q, but only %q is hidden", before, after)
	}
}

// TestRemoveBackup checks that exactly the named backup is removed, and the last good one only with
// force.
func TestRemoveBackup(t *testing.T) {
	b := newFixture(t)
	for _, name := range []string{"nas", "usb"} {
		_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: name, URL: "dir:" + t.TempDir()})
		b.Must(err)
	}
	disks := [][]byte{snapshotstest.RandomBytes(1, 1<<20), snapshotstest.RandomBytes(2, 1<<20), snapshotstest.RandomBytes(3, 1<<20)}
	for i, name := range []string{"first", "second", "third"} {
		snap := b.snapshot("web", name, disks[i])
		_, err := b.copyAndRecord(t.Context(), b.target("nas"), snap, ignoreProgress)
		b.Must(err)
		if name == "third" {
			_, err := b.copyAndRecord(t.Context(), b.target("usb"), snap, ignoreProgress)
			b.Must(err)
		}
	}
	for _, bad := range []struct {
		vm, id, target string
		code           api.Code
		wantText       string
	}{
		{"web", "", "", api.Usage, "missing"}, {"web", "WEBFOURTH", "", api.NotFound, "no such backup"}, {"db", "WEBFIRST", "", api.NotFound, "no such backup"},
		{"web", "WEB", "", api.Conflict, "several backups"}, {"web", "WEBTHIRD", "", api.Usage, "in usb"},
	} {
		_, err := b.RemoveBackup(t.Context(), bad.vm, bad.id, api.BackupRemoveOptions{Place: bad.target})
		if snapshotstest.ErrorCode(err) != bad.code || !strings.Contains(err.Error(), bad.wantText) {
			t.Errorf("%+v: %v", bad, err)
		}
	}
	remove := func(id, target string, force bool) error {
		_, err := b.RemoveBackup(t.Context(), "web", id, api.BackupRemoveOptions{Place: target, Force: force})
		return err
	}
	b.Must(remove("WEBTHIRD", "nas", false))
	if r, err := b.catalog.guestStatus("web-uuid", "nas"); err != nil || r.LastID != "WEBSECOND" {
		t.Errorf("the catalog has %+v, %v", r, err)
	}
	b.Must(remove("webfir", "", false))
	b.Must(b.catalog.recordTest(records.RestoreTest{VM: "web-uuid", Target: "nas", ID: "WEBSECOND", Failed: "silent"}))
	if err := remove("WEBTHIRD", "", false); snapshotstest.ErrorCode(err) != api.Unsafe || !strings.Contains(err.Error(), "last good one") {
		t.Errorf("removing the last good backup: got %v, want a refusal", err)
	}
	b.Must(remove("WEBSECOND", "", false))
	b.Must(remove("WEBTHIRD", "", true))
	if list, err := b.Backups(t.Context(), ""); err != nil || len(list.Backups) > 0 {
		t.Errorf("remaining backups: %+v, %v", list, err)
	}
}

// TestDamageSurvivesRestart checks that a restarted agent does not count a damaged backup as the
// one to retain.
func TestDamageSurvivesRestart(t *testing.T) {
	b := newFixture(t)
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + t.TempDir()})
	b.Must(err)
	for i, name := range []string{"first", "second", "third"} {
		_, err := b.copyAndRecord(t.Context(), b.target("nas"), b.snapshot("web", name, snapshotstest.RandomBytes(uint64(i), 1<<20)), ignoreProgress)
		b.Must(err)
	}
	b.Must(b.catalog.setDamaged("nas", []string{"WEBTHIRD"}))
	next := startAgent(t, b.Host)
	done, err := next.applyRetention(t.Context(), b.target("nas"), api.BackupPruneOptions{Keep: schedule.Policy{Last: 1}, DryRun: true})
	if err != nil || len(done.Removed) != 1 || done.Removed[0].ID != "WEBFIRST" {
		t.Errorf("the prune would remove %+v, %v", done.Removed, err)
	}
	b.Must(b.catalog.setDamaged("nas", nil))
	if known, err := next.catalog.testResults("nas"); err != nil || len(known) != 1 {
		t.Errorf("test results after the repair: %+v, %v", known, err)
	}
}

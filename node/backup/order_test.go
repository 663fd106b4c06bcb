package backup

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/snapshot"
	"vmctl/snapshot/schedule"
)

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
				snap := b.snapshot("web", fmt.Sprint(i), []byte{byte(i)}, func(r *snapshot.Record) { r.Time, r.Before = time.Now().AddDate(0, 0, -age), ancestors })
				b.must(b.queueCopy(t.Context(), snap.VM, "nas", snap))
				if b.backup("nas", snap); !test.restored {
					ancestors = snap.SelfAndAncestorIDs()
				}
			}
			_, err := b.prune(t.Context(), b.target("nas"), api.BackupPruneOptions{Keep: test.keep})
			b.must(err)
			list, err := b.listTarget(t.Context(), b.target("nas"))
			b.must(err)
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

// TestMisdatedSnapshotIsNextBase checks that the snapshot of the newest backup stays, whatever its date.
func TestMisdatedSnapshotIsNextBase(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("nas")
	b.addGuest("web")
	first := b.snapshot("web", backupSnapshotPrefix+"1", []byte{1})
	second := b.snapshot("web", backupSnapshotPrefix+"2", []byte{2}, func(r *snapshot.Record) { r.Time, r.Before = r.Time.AddDate(-8, 0, 0), []string{first.ID} })
	b.backup("nas", second)
	if _, list, err := b.Snapshots.listLocal(t.Context()); err != nil || len(list) != 1 || list[0].ID != second.ID {
		t.Errorf("%d snapshots are left (%v), want only the second", len(list), err)
	}
}

// TestRestoreWithUnreachableTarget makes one backup in each of two targets, the second after the clock was
// reset. A restore must refuse exactly if the second cannot be read.
func TestRestoreWithUnreachableTarget(t *testing.T) {
	for away, want := range map[string]api.Code{"first": "", "second": api.Unreachable} {
		b, dirs := newFixture(t), map[string]string{}
		var ancestors []string
		for i, target := range []string{"first", "second"} {
			dirs[target] = b.addDirectoryTarget(target)
			snap := b.snapshot("web", target, []byte{1}, func(r *snapshot.Record) { r.Time, r.Before = r.Time.AddDate(-8*i, 0, 0), ancestors })
			b.backup(target, snap)
			ancestors = snap.SelfAndAncestorIDs()
		}
		b.must(os.Rename(dirs[away], dirs[away]+"-away"))
		if found, err := b.selectBackup(t.Context(), "web", api.BackupRestoreOptions{}); errorCode(err) != want {
			t.Errorf("without target %s, a restore selects backup %q: %v", away, found.Name, err)
		}
	}
}

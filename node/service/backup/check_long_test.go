//go:build long

package backup

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service/snapshots"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot"
	"vmctl/snapshot/schedule"
	"vmctl/vm/specs"
)

// TestCheckAndPrune checks that a damaged pack is repaired from local snapshots, and that prune
// applies the retention policy.
func TestCheckAndPrune(t *testing.T) {
	b := newFixture(t)
	dir := t.TempDir()
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir})
	b.Must(err)
	disks := [][]byte{snapshotstest.RandomBytes(1, 5<<20), snapshotstest.RandomBytes(2, 5<<20), snapshotstest.RandomBytes(3, 5<<20)}
	var snapshots []snapshot.Snapshot
	for i, disk := range disks {
		snap := b.snapshot("web", fmt.Sprintf("s%d", i), disk)
		_, err := b.copyAndRecord(t.Context(), b.target("nas"), snap, ignoreProgress)
		b.Must(err)
		snapshots = append(snapshots, snap)
	}
	packs, err := filepath.Glob(filepath.Join(dir, "packs", "*", "*"))
	b.Must(err)
	slices.SortFunc(packs, func(x, y string) int { return int(fileSize(y) - fileSize(x)) })
	data, err := os.ReadFile(packs[0])
	b.Must(err)
	data[len(data)/2] ^= 1
	b.Must(os.WriteFile(packs[0], data, 0o600))
	progress := func(api.BackupProgress) {}
	work, err := b.CheckPlace(t.Context(), "nas", api.BackupCheckOptions{ReadData: true}, progress)
	b.Must(err)
	if c := work.Check; c.Backups != 3 || c.Damaged == 0 || c.Healed != c.Damaged || len(c.Broken) > 0 {
		t.Errorf("checking a damaged pack that this host can repair returned %+v", c)
	}
	b.Events.Journal.Flush()
	logged, err := b.Events.Journal.EventsAfter(0)
	b.Must(err)
	if !slices.ContainsFunc(logged, func(e api.Event) bool { return e.Kind == "repository-repaired" }) {
		t.Errorf("no event tells of the repair: %+v", logged)
	}
	for i, snap := range snapshots {
		b.expectBackup("nas", snap, disks[i])
	}
	before := usedBytes(t, dir)
	dry, err := b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{Keep: schedule.Policy{Last: 1}, DryRun: true}, progress)
	b.Must(err)
	if len(dry.Pruned.Removed) != 2 || usedBytes(t, dir) != before {
		t.Errorf("dry run: %+v", dry.Pruned)
	}
	if work, err = b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{}, progress); err != nil || len(work.Pruned.Removed) > 0 {
		t.Errorf("without a policy: %+v, %v", work.Pruned, err)
	}
	work, err = b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{VM: "web", Keep: schedule.Policy{Last: 1}}, progress)
	b.Must(err)
	if after := usedBytes(t, dir); len(work.Pruned.Removed) != 2 || work.Pruned.Kept != 1 || after > before-9<<20 {
		t.Errorf("%d bytes used after the prune, %d before: %+v", after, before, work.Pruned)
	}
	b.expectBackup("nas", snapshots[2], disks[2])
}

// TestDamagedIsNotGood checks that the older backup is retained if a check found the newest
// damaged.
func TestDamagedIsNotGood(t *testing.T) {
	b, dir := newFixture(t), t.TempDir()
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir})
	b.Must(err)
	intact, damaged := b.snapshot("web", "s1", snapshotstest.RandomBytes(1, 1<<20)), b.snapshot("web", "s2", snapshotstest.RandomBytes(2, 3<<20))
	for _, snap := range []snapshot.Snapshot{intact, damaged} {
		_, err := b.copyAndRecord(t.Context(), b.target("nas"), snap, ignoreProgress)
		b.Must(err)
	}
	b.Must(os.RemoveAll(filepath.Join(b.Host.StateDir, "snapshots"))) // otherwise the check would repair the pack
	packs, err := filepath.Glob(filepath.Join(dir, "packs", "*", "*"))
	b.Must(err)
	slices.SortFunc(packs, func(x, y string) int { return int(fileSize(y) - fileSize(x)) })
	data, err := os.ReadFile(packs[0])
	b.Must(err)
	data[len(data)/2] ^= 1
	b.Must(os.WriteFile(packs[0], data, 0o600))
	progress := func(api.BackupProgress) {}
	work, err := b.CheckPlace(t.Context(), "nas", api.BackupCheckOptions{ReadData: true}, progress)
	b.Must(err)
	if len(work.Check.Broken) != 1 {
		t.Errorf("the check returned %+v", work.Check)
	}
	_, err = b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{Keep: schedule.Policy{Last: 1}}, progress)
	b.Must(err)
	b.expectBackup("nas", intact, snapshotstest.RandomBytes(1, 1<<20))
}

func fileSize(path string) int64 {
	info, err := os.Stat(path)
	if err != nil {
		return 0
	}
	return info.Size()
}

// TestFullTargetIsPruned checks that retention is applied early when a new backup does not fit.
func TestFullTargetIsPruned(t *testing.T) {
	b := newFixture(t)
	dir := t.TempDir()
	if err := unix.Mount("backup-test", dir, "tmpfs", 0, "size=40m"); err != nil {
		t.Fatal("cannot mount a tmpfs: ", err)
	}
	t.Cleanup(func() { _ = unix.Unmount(dir, 0) })
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "small", URL: "dir:" + dir})
	b.Must(err)
	first, second := b.snapshot("web", "s1", snapshotstest.RandomBytes(1, 12<<20)), b.snapshot("web", "s2", snapshotstest.RandomBytes(2, 12<<20))
	third := b.snapshot("web", "backup-3", snapshotstest.RandomBytes(3, 20<<20))
	for _, snap := range []snapshot.Snapshot{first, second} {
		_, err := b.copyAndRecord(t.Context(), b.target("small"), snap, ignoreProgress)
		b.Must(err)
	}
	b.Must(b.queueCopy(t.Context(), third.VM, "small", third))
	r, err := b.catalog.guestStatus(third.VM, "small")
	b.Must(err)
	if err := b.copyPending(t.Context(), b.target("small"), r); err == nil {
		t.Error("copied 20 MiB to a 40 MiB target with 24 MiB used and nothing to prune")
	}
	now, err := b.catalog.guestStatus(third.VM, "small")
	b.Must(err)
	if !now.Full || now.Waiting != third.ID {
		t.Errorf("the catalog has %+v", now)
	}
	b.Host.Guests.Add(b.Host.Guests.NewGuest(specs.Spec{Name: "web", UUID: third.VM}))
	b.Must(b.catalog.update(records.BackupPlanKey("small", ""), func(r *records.BackupCatalogEntry) error {
		r.Plan = &records.BackupPlan{Target: "small", Keep: schedule.Policy{Last: 1}}
		return nil
	}))
	b.Must(b.copyPending(context.WithoutCancel(t.Context()), b.target("small"), r))
	b.expectBackup("small", third, snapshotstest.RandomBytes(3, 20<<20))
}

func usedBytes(t *testing.T, dir string) (total int64) {
	t.Helper()
	err := filepath.Walk(dir, func(_ string, info os.FileInfo, err error) error {
		if err == nil && info.Mode().IsRegular() {
			total += info.Size()
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return total
}

// TestDamagedLocalCopy checks that fetch repairs a damaged local snapshot from the backup.
func TestDamagedLocalCopy(t *testing.T) {
	for _, damage := range []string{"blocks", "blocks of a removed one", "record"} {
		t.Run(damage, func(t *testing.T) {
			b, disk := newFixture(t), snapshotstest.RandomBytes(1, 1<<18)
			b.addDirectoryTarget("nas")
			local := b.snapshot("web", "first", disk)
			found := b.backup("nas", local)
			b.Local = snapshot.NewLocalStore(filepath.Join(b.Host.StateDir, "snapshots")) // start with an empty block cache
			b = startAgent(t, b.Host)
			here, err := b.findLocalSnapshot(t.Context(), local.ID)
			b.Must(err)
			if damage == "record" {
				b.corrupt(b.Host.StateDir, "snapshots/snapshots/*")
			} else {
				b.corrupt(b.Host.StateDir, "snapshots/packs/*/*")
			}
			if damage == "blocks of a removed one" {
				b.Must(here.Store.Remove(t.Context(), local.Key))
			}
			snap, err := b.fetch(t.Context(), found, ignoreProgress)
			b.Must(err)
			read := make(memFile, len(disk))
			b.Must(here.Store.RestoreDisk(t.Context(), snap.Key, "disk0", read, func(int) {}))
			if !bytes.Equal(read, disk) {
				t.Error("the restored disk differs from the original")
			}
		})
	}
}

// TestWeeklyRestoreTestPerTarget checks that an unreachable target does not delay the others, and
// is tested when it returns.
func TestWeeklyRestoreTestPerTarget(t *testing.T) {
	b := newFixture(t)
	snap, dirs := b.snapshot("web", "first", snapshotstest.RandomBytes(1, 1<<16)), map[string]string{}
	for _, target := range []string{"disk", "nas", "usb"} {
		dirs[target] = b.addDirectoryTarget(target)
		b.backup(target, snap)
		b.corrupt(dirs[target], "packs/*/*")
	}
	console := b.AddGuest("web").Layout.SerialLogPath()
	b.Must(os.MkdirAll(filepath.Dir(console), 0o700))
	b.Must(os.WriteFile(console, []byte(snapshots.LoginPrompt), 0o600))
	poll := func(want string) {
		t.Helper()
		b.testNextDue(t.Context(), time.Now())
		rows, err := b.catalog.guestStatuses("web-uuid")
		b.Must(err)
		var tested []string
		for _, r := range rows {
			if r.RestoreTest != nil {
				tested = append(tested, r.Target)
			}
		}
		if got := strings.Join(tested, " "); got != want {
			t.Errorf("tested %q, want %q", got, want)
		}
	}
	b.Must(os.Rename(dirs["disk"], dirs["disk"]+".away"))
	poll("nas")
	poll("nas usb")
	poll("nas usb")
	b.Must(os.Rename(dirs["disk"]+".away", dirs["disk"]))
	poll("disk nas usb")
}

//go:build long

package backup

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/snapshot/schedule"
	"vmctl/vm"
)

// TestCheckAndPrune checks that a damaged pack is repaired from local snapshots, and that prune
// applies the retention policy.
func TestCheckAndPrune(t *testing.T) {
	b := newFixture(t)
	dir := t.TempDir()
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir})
	b.must(err)
	disks := [][]byte{randomBytes(1, 5<<20), randomBytes(2, 5<<20), randomBytes(3, 5<<20)}
	var snapshots []snapshot.Snapshot
	for i, disk := range disks {
		snap := b.snapshot("web", fmt.Sprintf("s%d", i), disk)
		_, err := b.copyAndRecord(t.Context(), b.target("nas"), snap, ignoreProgress)
		b.must(err)
		snapshots = append(snapshots, snap)
	}
	packs, err := filepath.Glob(filepath.Join(dir, "packs", "*", "*"))
	b.must(err)
	slices.SortFunc(packs, func(x, y string) int { return int(fileSize(y) - fileSize(x)) })
	data, err := os.ReadFile(packs[0])
	b.must(err)
	data[len(data)/2] ^= 1
	b.must(os.WriteFile(packs[0], data, 0o600))
	progress := func(api.BackupProgress) {}
	work, err := b.CheckPlace(t.Context(), "nas", api.BackupCheckOptions{ReadData: true}, progress)
	b.must(err)
	if c := work.Check; c.Backups != 3 || c.Damaged == 0 || c.Healed != c.Damaged || len(c.Broken) > 0 {
		t.Errorf("checking a damaged pack that this host can repair returned %+v", c)
	}
	for i, snap := range snapshots {
		b.expectBackup("nas", snap, disks[i])
	}
	before := usedBytes(t, dir)
	dry, err := b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{Keep: schedule.Policy{Last: 1}, DryRun: true}, progress)
	b.must(err)
	if len(dry.Pruned.Removed) != 2 || usedBytes(t, dir) != before {
		t.Errorf("dry run: %+v", dry.Pruned)
	}
	if work, err = b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{}, progress); err != nil || len(work.Pruned.Removed) > 0 {
		t.Errorf("without a policy: %+v, %v", work.Pruned, err)
	}
	work, err = b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{VM: "web", Keep: schedule.Policy{Last: 1}}, progress)
	b.must(err)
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
	b.must(err)
	intact, damaged := b.snapshot("web", "s1", randomBytes(1, 1<<20)), b.snapshot("web", "s2", randomBytes(2, 3<<20))
	for _, snap := range []snapshot.Snapshot{intact, damaged} {
		_, err := b.copyAndRecord(t.Context(), b.target("nas"), snap, ignoreProgress)
		b.must(err)
	}
	b.must(os.RemoveAll(filepath.Join(b.dir, "snapshots"))) // otherwise the check would repair the pack
	packs, err := filepath.Glob(filepath.Join(dir, "packs", "*", "*"))
	b.must(err)
	slices.SortFunc(packs, func(x, y string) int { return int(fileSize(y) - fileSize(x)) })
	data, err := os.ReadFile(packs[0])
	b.must(err)
	data[len(data)/2] ^= 1
	b.must(os.WriteFile(packs[0], data, 0o600))
	progress := func(api.BackupProgress) {}
	work, err := b.CheckPlace(t.Context(), "nas", api.BackupCheckOptions{ReadData: true}, progress)
	b.must(err)
	if len(work.Check.Broken) != 1 {
		t.Errorf("the check returned %+v", work.Check)
	}
	_, err = b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{Keep: schedule.Policy{Last: 1}}, progress)
	b.must(err)
	b.expectBackup("nas", intact, randomBytes(1, 1<<20))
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
	b.must(err)
	first, second, third := b.snapshot("web", "s1", randomBytes(1, 12<<20)), b.snapshot("web", "s2", randomBytes(2, 12<<20)), b.snapshot("web", "backup-3", randomBytes(3, 20<<20))
	for _, snap := range []snapshot.Snapshot{first, second} {
		_, err := b.copyAndRecord(t.Context(), b.target("small"), snap, ignoreProgress)
		b.must(err)
	}
	b.must(b.queueCopy(t.Context(), third.VM, "small", third))
	r, err := b.Catalog.guestStatus(third.VM, "small")
	b.must(err)
	if err := b.copyPending(t.Context(), b.target("small"), r); err == nil {
		t.Error("copied 20 MiB to a 40 MiB target with 24 MiB used and nothing to prune")
	}
	now, err := b.Catalog.guestStatus(third.VM, "small")
	b.must(err)
	if !now.Full || now.Waiting != third.ID {
		t.Errorf("the catalog has %+v", now)
	}
	b.Commands.Guests.Add(b.Commands.Guests.NewGuest(vm.Spec{Name: "web", UUID: third.VM}))
	b.must(b.Catalog.update(records.BackupPlanKey("small", ""), func(r *records.BackupCatalogEntry) error {
		r.Plan = &records.BackupPlan{Target: "small", Keep: schedule.Policy{Last: 1}}
		return nil
	}))
	b.must(b.copyPending(context.WithoutCancel(t.Context()), b.target("small"), r))
	b.expectBackup("small", third, randomBytes(3, 20<<20))
}

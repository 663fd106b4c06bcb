package backup

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/state/statetest"
	"vmctl/snapshot/schedule"
	"vmctl/vm"
)

// TestBackupInUseIsRetained checks that a backup from which a guest is streaming is not pruned, and
// that its target cannot be removed.
func TestBackupInUseIsRetained(t *testing.T) {
	b := newFixture(t)
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + t.TempDir()})
	b.must(err)
	var ids []string
	for n, name := range []string{"first", "second", "third"} {
		snap := b.snapshot("web", name, randomBytes(uint64(n), 1<<20))
		_, err := b.copyAndRecord(t.Context(), b.target("nas"), snap, ignoreProgress)
		b.must(err)
		ids = append(ids, snap.ID)
		time.Sleep(time.Millisecond) // backups are ordered by time
	}
	g := b.Commands.Guests.NewGuest(vm.Spec{Name: "again", UUID: "again-uuid"})
	b.Commands.Guests.Add(g)
	statetest.SetState(g, func(s *statetest.StateFields) {
		s.Record.InstantRestore = &records.InstantRestore{Target: "nas", Backup: ids[0]}
	})
	prune := func() (removed []string) {
		t.Helper()
		work, err := b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{Keep: schedule.Policy{Last: 1}}, func(api.BackupProgress) {})
		b.must(err)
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
	statetest.SetState(g, func(s *statetest.StateFields) { s.Record.InstantRestore = nil })
	if removed := prune(); len(removed) != 1 || removed[0] != ids[0] {
		t.Errorf("after the backup was released, removed %q of %q", removed, ids)
	}
	b.must(b.RemovePlace(t.Context(), "nas"))
}

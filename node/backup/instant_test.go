package backup

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/snapshot/schedule"
	"vmctl/vm"
)

// TestBackupInUseIsRetained checks that a backup from which a guest is streaming is not pruned, and
// that its target cannot be removed.
func TestLentBackupsStay(t *testing.T) {
	b := newBench(t)
	_, err := b.AddPlace(t.Context(), api.BackupPlaceOptions{Name: "nas", URL: "dir:" + t.TempDir()})
	b.must(err)
	var ids []string
	for n, name := range []string{"first", "second", "third"} {
		one := b.snapshot("web", name, noise(uint64(n), 1<<20))
		_, err := b.bring(t.Context(), b.place("nas"), one, quiet)
		b.must(err)
		ids = append(ids, one.ID)
		time.Sleep(time.Millisecond) // backups are ordered by time
	}
	g := b.Commands.Guests.New(vm.Spec{Name: "again", UUID: "again-uuid"})
	b.Commands.Guests.Add(g)
	g.Change(func(s *state.State) { s.Record.Filling = &records.Filling{Place: "nas", Backup: ids[0]} })
	prune := func() (gone []string) {
		t.Helper()
		work, err := b.PrunePlace(t.Context(), "nas", api.BackupPruneOptions{Keep: schedule.Policy{Last: 1}}, func(api.BackupWork) {})
		b.must(err)
		for _, one := range work.Pruned.Removed {
			gone = append(gone, one.ID)
		}
		return gone
	}
	if gone := prune(); len(gone) != 1 || gone[0] != ids[1] {
		t.Errorf("removed are %q of %q", gone, ids)
	}
	if err := b.RemovePlace(t.Context(), "nas"); err == nil || !strings.Contains(err.Error(), "again still gets its disks from there") {
		t.Errorf("its place is removed: %v", err)
	}
	g.Change(func(s *state.State) { s.Record.Filling = nil })
	if gone := prune(); len(gone) != 1 || gone[0] != ids[0] {
		t.Errorf("afterwards removed are %q of %q", gone, ids)
	}
	b.must(b.RemovePlace(t.Context(), "nas"))
}

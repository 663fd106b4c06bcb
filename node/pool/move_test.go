package pool

import (
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm/disk"
)

func localStateIn(dir string) records.LocalState {
	file := func(name string) []records.RelocatedDisk {
		return []records.RelocatedDisk{{Name: name, Path: filepath.Join(dir, name)}}
	}
	return records.LocalState{
		Relocated: append(file("disk"), records.RelocatedDisk{Path: "/elsewhere/disk"}), FormerLocations: file("former"), Unused: []string{dir + "/unused"},
		Restore: &records.PendingRestore{
			Disks: file("restored"), Old: []string{dir + "/old"}, Staged: []records.StagedDisk{{From: dir + "/x", To: dir + "/y"}},
		},
	}
}

// TestInterruptedMove ends the agent after each step of a move. The next agent must find every file at its new path.
func TestInterruptedMove(t *testing.T) {
	for done := range 5 {
		m, reopen := newManager(t, "a")
		from, to, guestDir := t.TempDir(), filepath.Join(t.TempDir(), "new"), filepath.Join(m.stateDir, "guests", "web")
		link := filepath.Join(guestDir, "kept-epoch-1", "disk.moved.raw")
		must(t, m.Add(t.Context(), "fast", "dir:"+from, Options{}))
		must(t, os.WriteFile(from+"/a/removed", nil, 0o600))
		must(t, os.MkdirAll(filepath.Dir(link), 0o700))
		must(t, os.Symlink(from+"/a/diverged", link))
		must(t, records.GuestMetadataFile{Relocated: localStateIn(from + "/a").Relocated}.Write(guestDir))
		must(t, m.db.Update(func(tx *store.Tx) error {
			_, err := records.LocalStates.Put(tx, "web", localStateIn(from+"/a"))
			return err
		}))
		must(t, os.Rename(from, to))
		_, err := m.Delete(t.Context(), from+"/a/removed")
		must(t, err)

		move, err := m.PlanMove(t.Context(), "fast", "dir:"+to, Options{})
		must(t, err)
		must(t, m.BeginMove(*move))
		for _, step := range []func(Move) error{m.moveLocalStates, m.moveGuestDirs, m.moveDeferred, m.FinishMove}[:done] {
			if _, err := m.DeleteDeferred(t.Context(), func() []string { return nil }); err != nil || m.Unreachable(t.Context(), from+"/a/disk") == "" {
				t.Errorf("in the middle of the move, a disk at its former path counts as lost (%v)", err)
			}
			must(t, step(*move))
		}

		m = reopen()
		var row store.Row[records.LocalState]
		must(t, m.db.View(func(tx *store.Tx) (err error) { row, err = records.LocalStates.Get(tx, "web"); return err }))
		label, _ := records.ReadGuestMetadataFile(guestDir)
		target, _ := os.Readlink(link)
		want := localStateIn(to + "/a")
		if !reflect.DeepEqual(row.Value, want) || !reflect.DeepEqual(label.Relocated, want.Relocated) || target != to+"/a/diverged" {
			t.Errorf("after %d steps: the state is %+v, the label has %v, and the link leads to %s", done, row.Value, label.Relocated, target)
		}
		if _, err := m.DeleteDeferred(t.Context(), func() []string { return nil }); err != nil || !disk.IsMissing(to+"/a/removed") {
			t.Errorf("after %d steps: the removed disk stays (%v)", done, err)
		}
		if dir, err := m.Dir(t.Context(), "fast"); dir != to+"/a" || err != nil || m.Of(from+"/a/disk") != "" {
			t.Errorf("after %d steps: the pool is at %q (%v)", done, dir, err)
		}
	}
}

func TestOnlyThePoolItselfMoves(t *testing.T) {
	m, _ := newManager(t, "a")
	root, other := t.TempDir(), t.TempDir()
	must(t, m.Add(t.Context(), "fast", "dir:"+root, Options{}))
	must(t, os.CopyFS(other+"/copy", os.DirFS(root)))
	must(t, os.Symlink(root, other+"/alias"))
	for path, want := range map[string]string{other: "does not hold", other + "/copy": "may be outdated", other + "/alias": ""} {
		_, _, err := m.Check(t.Context(), "fast", "dir:"+path, Options{Replace: true})
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("a move to %s: %v, want %q", path, err, want)
		}
	}
	if err := m.Add(t.Context(), "twin", "dir:"+other+"/alias", Options{}); err == nil || !strings.Contains(err.Error(), "holds pool fast") {
		t.Errorf("a second name for the pool: %v", err)
	}
}

package pool

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/specs"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newManager returns the pools of a new node, and a function that loads them again.
func newManager(t *testing.T, node string) (*Manager, func() *Manager) {
	dir := t.TempDir()
	db, err := store.Open(filepath.Join(dir, "vmctl.db"), store.Options{Schema: records.Schema})
	must(t, err)
	t.Cleanup(func() { _ = db.Close() })
	reopen := func() *Manager {
		m, err := Open(db, node, dir, func(string) {})
		must(t, err)
		return m
	}
	return reopen(), reopen
}

func TestDefaultPool(t *testing.T) {
	m, reopen := newManager(t, "a")
	root := t.TempDir()
	for _, step := range []struct {
		change func() error
		want   string
	}{
		{func() error { return m.Add(t.Context(), "fast", "dir:"+root, Options{Default: true}) }, filepath.Join(root, "a")},
		{func() error { return m.Add(t.Context(), "fast", "dir:"+root, Options{}) }, ""},
		{func() error { return m.Add(t.Context(), "fast", "dir:"+root+"/", Options{Default: true}) }, filepath.Join(root, "a")},
		{func() error { return m.Remove(t.Context(), "fast") }, ""},
	} {
		must(t, step.change())
		if dir, err := reopen().Dir(t.Context(), ""); dir != step.want || err != nil {
			t.Errorf("new disks go to %q (%v), want %q", dir, err, step.want)
		}
	}
	if left, _ := os.ReadDir(root); len(left) > 0 {
		t.Errorf("the removed pool has left %v", left)
	}
}

// TestUnmountedPool checks that neither an empty mount point nor another file system passes for the pool.
func TestUnmountedPool(t *testing.T) {
	m, _ := newManager(t, "a")
	root := filepath.Join(t.TempDir(), "nas")
	must(t, os.Mkdir(root, 0o700))
	must(t, m.Add(t.Context(), "nas", "dir:"+root, Options{}))
	must(t, os.Rename(root, root+".share"))
	must(t, os.Mkdir(root, 0o700))
	must(t, m.Add(t.Context(), "nas", "dir:"+root, Options{Default: true})) // must not write a new marker
	if _, err := m.Dir(t.Context(), "nas"); err == nil || !strings.Contains(err.Error(), "not mounted") {
		t.Errorf("an empty mount point: %v", err)
	}
	_, err := directory{root, "a"}.claim(t.Context())
	must(t, err)
	if status, _ := m.Refresh(t.Context()).Find("nas"); !strings.Contains(status.Problem, "another file system") {
		t.Errorf("another pool at the mount point: %+v", status)
	}
	must(t, os.Rename(root, root+".new"))
	must(t, os.Rename(root+".share", root))
	if problem := m.ProblemAt(t.Context(), filepath.Join(root, "a", "disk.raw")); problem != "" {
		t.Errorf("the share is back, but %s", problem)
	}
	must(t, os.RemoveAll(filepath.Join(root, "a")))
	must(t, m.Add(t.Context(), "nas", "dir:"+root, Options{Replace: true}))
	if _, err := m.Dir(t.Context(), "nas"); err != nil {
		t.Errorf("the replaced storage: %v", err)
	}
}

func TestCommonStorage(t *testing.T) {
	share := t.TempDir()
	var statuses []Statuses
	for _, node := range []string{"a", "b"} {
		m, _ := newManager(t, node)
		must(t, m.Add(t.Context(), "nas", "dir:"+share, Options{}))
		must(t, m.Add(t.Context(), "fast", "dir:"+t.TempDir(), Options{}))
		statuses = append(statuses, m.Refresh(t.Context()))
	}
	for _, here := range statuses[0] {
		for _, there := range statuses[1] {
			if common := CommonStorage(here, there); (common != "") != (here.Name == "nas" && there.Name == "nas") {
				t.Errorf("%s and %s have %q in common", here.Name, there.Name, common)
			}
		}
	}
}

func TestAddRefusals(t *testing.T) {
	m, _ := newManager(t, "a")
	root := t.TempDir()
	must(t, m.Add(t.Context(), "fast", "dir:"+root, Options{}))
	for _, c := range [][3]string{
		{"../x", "dir:" + root, "use a name"}, {"default", "dir:" + root, "another meaning"}, {specs.LocalPool, "dir:/srv", "built-in"},
		{"fast", "dir:/srv", "remove it first"}, {"twin", "dir:" + root, "pool fast already"}, {"x", root, "dir:PATH"},
		{"x", "dir:srv", "absolute"}, {"x", "zfs:tank", "lvmthin:VG/POOL"}, {"x", "lvmthin:-f/x", "VG/POOL"},
		{"x", "rbd:a/b", "USER@POOL"}, {"x", "dir:" + root + "/none", "no such file"},
		{"x", "dir:" + filepath.Join(m.stateDir, "guests"), "managed by vmctl"},
	} {
		if err := m.Add(t.Context(), c[0], c[1], Options{Default: true}); err == nil || !strings.Contains(err.Error(), c[2]) {
			t.Errorf("add %s %s: %v, want %q", c[0], c[1], err, c[2])
		}
	}
	if list := m.Refresh(t.Context()); len(list) != 2 || !list[0].Default {
		t.Errorf("the refusals have changed the pools: %+v", list)
	}
}

func TestSharedDirectory(t *testing.T) {
	share := t.TempDir()
	a, _ := newManager(t, "a")
	b, _ := newManager(t, "b")
	for _, m := range []*Manager{a, b} {
		must(t, m.Add(t.Context(), "nas", "dir:"+share, Options{Shared: true, Default: true}))
	}
	one, _ := a.Refresh(t.Context()).Find("nas")
	other, _ := b.Refresh(t.Context()).Find("nas")
	if one.ID != other.ID || !one.Shared || a.SharedDirs()["nas"] != b.SharedDirs()["nas"] {
		t.Errorf("the hosts see %+v and %+v", one, other)
	}
	if dir, err := a.ReplicaDir(t.Context(), ""); dir != "" || err != nil {
		t.Errorf("a replica goes to %q, %v", dir, err)
	}
	if err := a.Add(t.Context(), "nas", "dir:"+share, Options{Replace: true}); err == nil {
		t.Error("the pool stopped being shared")
	}
	must(t, a.Remove(t.Context(), "nas"))
	if b.Refresh(t.Context()); b.SharedProblem("nas") != "" || a.SharedProblem("nas") == "" {
		t.Errorf("after the removal on a: %q on a, %q on b", a.SharedProblem("nas"), b.SharedProblem("nas"))
	}
}

func TestStateAndLocalAreJudgedSeparately(t *testing.T) {
	m, _ := newManager(t, "a")
	guests := vm.GuestsDir(m.stateDir)
	must(t, os.Mkdir(guests, 0o700))

	for _, encrypted := range []string{m.stateDir, guests} {
		m.IsEncryptedAt = func(path string) bool { return path == encrypted }
		m.Refresh(t.Context())
		state, local := m.IsStateEncrypted(), m.IsPoolEncrypted(specs.LocalPool)
		if state != (encrypted == m.stateDir) || local != (encrypted == guests) {
			t.Errorf("only %s is encrypted, but the state directory counts as %v, and the pool as %v", encrypted, state, local)
		}
	}
}

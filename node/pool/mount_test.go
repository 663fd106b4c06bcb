package pool

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestBareMountpointReplacesNoDrive(t *testing.T) {
	m, reopen := newManager(t, "a")
	root := t.TempDir()
	must(t, m.Add(t.Context(), "fast", "dir:"+root, Options{}))
	must(t, m.Add(t.Context(), "fast", "dir:"+root, Options{Replace: true}))

	// The pool had a drive of its own, which is unmounted now.
	pool := m.pools["fast"]
	if pool.Mountpoint == "" {
		t.Error("the pool's mount point is not stored")
	}
	pool.Mountpoint = root
	must(t, m.definitions.Set("fast", &pool))
	must(t, os.RemoveAll(filepath.Join(root, "a")))
	m = reopen()

	err := m.Add(t.Context(), "fast", "dir:"+root, Options{Replace: true})
	if err == nil || !strings.Contains(err.Error(), "nothing is mounted at "+root) {
		t.Errorf("without the drive: %v", err)
	}
	must(t, m.Add(t.Context(), "fast", "dir:"+root, Options{Replace: true, Force: true}))
	must(t, m.Add(t.Context(), "fast", "dir:"+root, Options{Replace: true}))
}

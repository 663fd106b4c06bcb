package pool

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/vm/disk"
)

// TestDeferredDeletion deletes a disk while its pool is not mounted, and restarts the agent.
func TestDeferredDeletion(t *testing.T) {
	type scene struct {
		*Manager
		root, path string
		used       []string
	}
	mount := func(t *testing.T, s *scene) { must(t, os.Remove(s.root)); must(t, os.Rename(s.root+".away", s.root)) }
	for name, test := range map[string]struct {
		meanwhile func(*testing.T, *scene)
		stays     bool
		report    string
	}{
		"the pool comes back": {meanwhile: mount},
		"a guest is given the file": {stays: true, report: "a guest uses it", meanwhile: func(t *testing.T, s *scene) {
			mount(t, s)
			s.used = []string{s.path}
		}},
		"other storage has a file of that name": {stays: true, report: "removed or replaced", meanwhile: func(t *testing.T, s *scene) {
			must(t, s.Add(t.Context(), "nas", "dir:"+s.root, Options{Replace: true}))
			must(t, os.WriteFile(s.path, nil, 0o600))
		}},
		"a new disk takes the name of a file that never existed": {stays: true, meanwhile: func(t *testing.T, s *scene) {
			mount(t, s)
			must(t, os.Remove(s.path))
			_, err := s.Dir(t.Context(), "nas")
			must(t, err)
			must(t, os.WriteFile(s.path, nil, 0o600))
		}},
	} {
		t.Run(name, func(t *testing.T) {
			m, reopen := newManager(t, "a")
			s := &scene{root: filepath.Join(t.TempDir(), "nas")}
			s.path = filepath.Join(s.root, "a", "web-disk0.raw")
			must(t, os.Mkdir(s.root, 0o700))
			must(t, m.Add(t.Context(), "nas", "dir:"+s.root, Options{}))
			must(t, os.WriteFile(s.path, nil, 0o600))
			must(t, os.Rename(s.root, s.root+".away"))
			must(t, os.Mkdir(s.root, 0o700))
			if left, err := m.Delete(t.Context(), s.path); err != nil || !strings.Contains(left, "when its pool is back") {
				t.Fatalf("Delete says %q, %v", left, err)
			}
			reports := ""
			s.Manager = reopen()
			s.onLeft = func(text string) { reports += text }
			retry := func() {
				_, err := s.DeleteDeferred(t.Context(), func() []string { return s.used })
				must(t, err)
			}
			retry()
			test.meanwhile(t, s)
			retry()
			if disk.IsMissing(s.path) == test.stays || !strings.Contains(reports, test.report) {
				t.Errorf("the file is missing: %t; the reports are %q", disk.IsMissing(s.path), reports)
			}
			if waiting, err := s.deferred.All(); len(waiting) > 0 || err != nil {
				t.Errorf("still deferred: %v, %v", waiting, err)
			}
		})
	}
}

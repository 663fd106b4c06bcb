package repository

import (
	"os"
	"path/filepath"
	"testing"
)

// TestPruneWithLinks checks that a prune loses no data if parts of the repository were moved and
// replaced by symbolic links.
func TestPruneWithLinks(t *testing.T) {
	t.Parallel()
	for pattern, followed := range map[string]bool{"snapshots": true, "packs": true, "index": true, "snapshots/*": false, "packs/?": false} {
		t.Run(pattern, func(t *testing.T) {
			r, backend := newRepository(t, Options{})
			disk := noise(1, 1<<17)
			s := storeSnapshot(t, r, nil, disk, nil)
			for _, path := range got(filepath.Glob(filepath.Join(backend.Path, pattern)))(t) {
				moved := filepath.Join(t.TempDir(), "moved")
				must(t, os.Rename(path, moved))
				must(t, os.Symlink(moved, path))
			}
			if done, err := r.Prune(t.Context()); done.Packs != 0 || (err == nil) != followed {
				t.Fatalf("pruned %+v, %v", done, err)
			}
			checkEqual(t, "the disk", readDisk(t, got(Open(t.Context(), backend, Options{}))(t), s), disk)
		})
	}
}

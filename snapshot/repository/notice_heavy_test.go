//go:build long || !race

package repository

import (
	"testing"

	"vmctl/store/sparse"
)

// TestParentRemovedDuringPrune checks a race with a prune that has found an unreferenced pack. An
// active writer relies on the pack and commits. A second writer uses that snapshot as its parent,
// and the parent is removed before the prune lists the snapshots again. The second snapshot must be
// intact.
func TestParentRemovedDuringPrune(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, Options{})
	disk := append(noise(1, 4<<20), make([]byte, 20<<20)...) // more than one leaf node
	gone := storeSnapshot(t, r, nil, disk, nil)
	must(t, r.Remove(t.Context(), gone.ID))
	first := got(r.BeginSnapshot(t.Context(), nil))(t)
	must(t, first.AddStream(t.Context(), "disk", int64(len(disk)), BytesSource(disk), nil))

	hooks := &hookedBackend{Backend: backend}
	pruner := got(Open(t.Context(), hooks, Options{}))(t)
	var next *SnapshotWriter
	works, snapshots := 0, 0
	hooks.list = func(prefix string) {
		switch prefix {
		case workDir:
			if works++; works == 2 { // after the prune has marked the packs for deletion
				gone = got(first.Commit(t.Context(), SnapshotDescription{}))(t)
			}
		case snapshotsDir:
			if snapshots++; snapshots == 3 { // after the prune's initial listing and its first markLive
				next = got(r.BeginSnapshot(t.Context(), &gone))(t)
				must(t, next.AddStream(t.Context(), "disk", int64(len(disk)), BytesSource(disk), sparse.Ranges{}))
				must(t, r.Remove(t.Context(), gone.ID))
			}
		}
	}
	if done := got(pruner.Prune(t.Context()))(t); done.Packs == 0 || next == nil {
		t.Fatalf("the prune did not follow the intended scenario: %+v", done)
	}
	last := got(next.Commit(t.Context(), SnapshotDescription{}))(t)
	checkEqual(t, "the disk", readDisk(t, got(Open(t.Context(), backend, Options{}))(t), last), disk)
}

//go:build long || !race

package repository

import "testing"

// TestSuspend checks that the next writer reuses the packs of a suspended writer, and that a prune
// removes packs that were not reused.
func TestSuspend(t *testing.T) {
	t.Parallel()
	for _, key := range []string{"", "key"} {
		r, backend := newRepository(t, Options{Key: []byte(key)})
		disk := noise(1, 3*packSize+packSize/2)
		cut := func() {
			w := got(r.BeginSnapshot(t.Context(), nil))(t)
			must(t, w.AddStream(t.Context(), "disk", int64(len(disk)), BytesSource(disk), nil))
			must(t, w.AbortKeepingPacks())
			must(t, w.AbortKeepingPacks())
		}
		cut()
		if all := got(r.Snapshots(t.Context()))(t); len(all) > 0 {
			t.Fatalf("an incomplete snapshot is listed: %+v", all)
		}
		again := got(Open(t.Context(), backend, Options{Key: []byte(key)}))(t)
		made := storeSnapshot(t, again, nil, disk, nil)
		if made.Added > packSize {
			t.Errorf("%d bytes were added again", made.Added)
		}
		checkEqual(t, "what was left", readDisk(t, again, made), disk)
		must(t, again.Remove(t.Context(), made.ID))
		got(again.Prune(t.Context()))(t)
		cut()
		if done := got(again.Prune(t.Context()))(t); done.Freed < 2*packSize {
			t.Errorf("the prune freed too little: %+v", done)
		}
	}
}

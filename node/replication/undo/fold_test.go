package undo

import (
	"bytes"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"
)

// However many markers are merged away, the undo log stays within three times the disk size: once
// for the retained marker and once for each of the last two markers.
func TestFoldBoundsTheLog(t *testing.T) {
	const size = 1 << 20
	random := rand.New(rand.NewPCG(1, 1))
	d := mustOpen(t, filepath.Join(t.TempDir(), "disk"), size)
	model := make([]byte, size)
	for range 20 {
		changeRandomly(t, random, d, model)
	}
	kept := bytes.Clone(model)
	must(t, d.SetRollbackMarker(1))
	for mark := uint64(2); mark < 60; mark++ {
		for range 20 {
			changeRandomly(t, random, d, model)
		}
		must(t, d.MergeRollbackMarkers(1, mark))
		must(t, d.SetRollbackMarker(mark))
		if n := len(d.RollbackMarkers()); n > 3 {
			t.Fatalf("markers %v", d.RollbackMarkers())
		}
		if used, limit := d.LogBytes(), int64(3*(size+size/blockSize*headerSize)); used > limit {
			t.Fatalf("after marker %d the log has %d bytes, want at most %d", mark, used, limit)
		}
	}
	must(t, d.Rollback(1))
	if !bytes.Equal(content(t, d), kept) {
		t.Error("wrong content after rollback to the retained marker")
	}
	must(t, d.MergeRollbackMarkers(7, 9)) // no such marker
}

// readDiskFiles returns the contents of an image and its undo files by path.
func readDiskFiles(t *testing.T, path string) map[string][]byte {
	t.Helper()
	names, err := filepath.Glob(path + ".undo/*")
	must(t, err)
	all := map[string][]byte{}
	for _, name := range append(names, path) {
		data, err := os.ReadFile(name)
		must(t, err)
		all[name] = data
	}
	return all
}

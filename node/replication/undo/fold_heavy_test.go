//go:build long || !race

package undo

import (
	"bytes"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"
)

// After MergeRollbackMarkers is interrupted at any byte, the disk still rolls back to every remaining marker.
func TestInterruptedFold(t *testing.T) {
	dir := t.TempDir()
	random := rand.New(rand.NewPCG(2, 1))
	path := filepath.Join(dir, "disk")
	const size = 100_000
	d := mustOpen(t, path, size)
	model := make([]byte, size)
	copies := map[uint64][]byte{}
	for mark := uint64(1); mark < 5; mark++ {
		copies[mark] = bytes.Clone(model)
		must(t, d.SetRollbackMarker(mark))
		for range 3 {
			changeRandomly(t, random, d, model)
		}
	}
	before := readDiskFiles(t, path)
	must(t, d.MergeRollbackMarkers(1, 4))
	must(t, d.Close())
	after := readDiskFiles(t, path)
	whole := after[segmentPath(path+".undo", 1)]
	old := before[segmentPath(path+".undo", 1)]
	if len(whole) <= len(old) {
		t.Fatal("no segments were merged")
	}
	for _, gone := range [][]uint64{nil, {2}, {2, 3}} { // segments removed before the interruption
		for cut := len(old); cut <= len(whole); cut += 397 {
			if cut+397 > len(whole) || gone != nil {
				cut = len(whole)
			}
			must(t, os.RemoveAll(path+".undo"))
			must(t, os.Mkdir(path+".undo", 0o700))
			for name, data := range before {
				must(t, os.WriteFile(name, data, 0o600))
			}
			must(t, os.WriteFile(segmentPath(path+".undo", 1), whole[:cut], 0o600))
			must(t, os.WriteFile(filepath.Join(path+".undo", foldName), []byte("1"), 0o600))
			for _, sequence := range gone {
				must(t, os.Remove(segmentPath(path+".undo", sequence)))
			}
			d := mustOpen(t, path, size)
			if _, err := os.Stat(filepath.Join(path+".undo", foldName)); err == nil {
				t.Fatal("the merge intent file was not removed")
			}
			for _, mark := range []uint64{4, 3, 2, 1} {
				if slices.Contains(gone, mark) {
					continue
				}
				if err := d.Rollback(mark); err != nil {
					t.Fatalf("truncated at %d of %d, without %v: rollback to %d: %v", cut, len(whole), gone, mark, err)
				}
				if !bytes.Equal(content(t, d), copies[mark]) {
					t.Fatalf("truncated at %d of %d, without %v: wrong content at marker %d", cut, len(whole), gone, mark)
				}
			}
			must(t, d.Close())
		}
	}
}

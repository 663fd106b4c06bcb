//go:build long || !race

package undo

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"testing"
)

// After random writes, markers, reopens and drops, a rollback matches the copy taken at the marker.
func TestRollbackEqualsTheCopy(t *testing.T) {
	for seed := range uint64(25) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			random := rand.New(rand.NewPCG(seed, 7))
			size := int64(1<<20 + random.IntN(9000)) // rarely a multiple of the block size
			path := filepath.Join(t.TempDir(), "disk")
			d := mustOpen(t, path, size)
			model := make([]byte, size)
			copies := map[uint64][]byte{}
			var marks []uint64
			next := uint64(1)
			for range 60 {
				switch action := random.IntN(20); {
				case action < 13:
					changeRandomly(t, random, d, model)
				case action < 16:
					must(t, d.SetRollbackMarker(next))
					copies[next] = bytes.Clone(model)
					marks = append(marks, next)
					next += 1 + random.Uint64N(3)
				case action < 17:
					must(t, d.Sync())
				case action < 18:
					must(t, d.Close())
					d = mustOpen(t, path, size)
				case action < 19 && len(marks) > 3 && random.IntN(2) == 0:
					must(t, d.MergeRollbackMarkers(marks[1], marks[len(marks)-1]))
					marks = slices.Delete(marks, 2, len(marks)-1)
				case action < 19 && len(marks) > 2:
					must(t, d.DropRollbackMarkersBefore(marks[1]))
					marks = marks[1:]
				case len(marks) > 0:
					i := random.IntN(len(marks))
					must(t, d.Rollback(marks[i]))
					model = bytes.Clone(copies[marks[i]])
					marks = marks[:i+1]
				}
				if got := d.RollbackMarkers(); !slices.Equal(got, marks) {
					t.Fatalf("markers %v, want %v", got, marks)
				}
			}
			if !bytes.Equal(content(t, d), model) {
				t.Fatal("content before the last rollback is wrong")
			}
			for _, mark := range slices.Backward(marks) {
				must(t, d.Rollback(mark))
				if !bytes.Equal(content(t, d), copies[mark]) {
					t.Fatalf("rollback to %d differs from the reference copy", mark)
				}
			}
		})
	}
}

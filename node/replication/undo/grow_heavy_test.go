//go:build long || !race

package undo

import (
	"bytes"
	"math/rand/v2"
	"path/filepath"
	"testing"

	"vmctl/store/durable"
)

// A disk that has grown repeatedly rolls back to every marker and to its pre-resync content, with
// the new part reading as zeroes.
func TestGrownDiskRollsBack(t *testing.T) {
	for seed := range uint64(60) {
		random := rand.New(rand.NewPCG(seed, 9))
		path, size := filepath.Join(t.TempDir(), "d"), int64(512*(100+random.IntN(1000)))
		d := mustOpen(t, path, size)
		model := make([]byte, size)
		marks, newest := map[uint64][]byte{}, uint64(0)
		mark := func() {
			newest++
			must(t, d.SetRollbackMarker(newest))
			marks[newest] = bytes.Clone(model)
		}
		mark()
		for range 5 {
			changeRandomly(t, random, d, model)
		}
		must(t, d.PreservePreResyncContent())
		held := bytes.Clone(model)
		for range 40 {
			changeRandomly(t, random, d, model)
			switch random.IntN(8) {
			case 0:
				mark()
			case 1:
				must(t, d.MergeRollbackMarkers(1, newest))
				marks = map[uint64][]byte{1: marks[1], newest: marks[newest]}
			case 2, 3:
				must(t, d.Close())
				larger := size + 512*int64(1+random.IntN(40))
				must(t, GrowImage(durable.FileSystem{}, path, size, larger))
				must(t, GrowImage(durable.FileSystem{}, path, size, larger)) // repeated, as after a crash
				d, size = mustOpen(t, path, larger), larger
				model = append(model, make([]byte, larger-int64(len(model)))...)
			}
		}
		same := func(what string, want []byte) {
			want = append(bytes.Clone(want), make([]byte, size-int64(len(want)))...)
			if now := content(t, d); !bytes.Equal(now, want) {
				at := 0
				for now[at] == want[at] {
					at++
				}
				t.Fatalf("seed %d: %s differs from byte %d of %d on", seed, what, at, size)
			}
		}
		if seed%2 == 0 {
			must(t, d.CheckPreResyncContent())
			must(t, d.RestorePreResyncContent())
			same("what was held", held)
			newest = 1 // restoring the pre-resync content is not logged, so later markers cannot be used
		}
		for n := newest; n > 0; n-- {
			if want := marks[n]; want != nil {
				must(t, d.Rollback(n))
				same("a marker", want)
			}
		}
	}
}

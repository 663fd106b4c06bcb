//go:build long || !race

package undo

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"path/filepath"
	"testing"
)

// The pre-resync content can be restored after any mix of writes, markers, marker merges and
// reopens, and preserving it does not affect the markers.
func TestHoldRestoresContent(t *testing.T) {
	for seed := range uint64(20) {
		random := rand.New(rand.NewPCG(seed, 5))
		path, size := filepath.Join(t.TempDir(), "d"), int64(1<<20)+512
		d := mustOpen(t, path, size)
		model := make([]byte, size)
		must(t, d.SetRollbackMarker(1))
		for range 10 {
			changeRandomly(t, random, d, model)
		}
		marked := make([]byte, size)
		must(t, d.PreservePreResyncContent())
		held := bytes.Clone(model)
		for i := range 40 {
			changeRandomly(t, random, d, model)
			switch random.IntN(8) {
			case 0:
				must(t, d.SetRollbackMarker(uint64(10+i)))
			case 1:
				must(t, d.MergeRollbackMarkers(1, uint64(10+i)))
			case 2:
				must(t, d.PreserveBlocksBeforeWrite(0, random.Int64N(size)))
				must(t, d.SyncPreservedBlocks())
			case 3:
				must(t, d.Close())
				d = mustOpen(t, path, size)
			}
		}
		must(t, d.CheckPreResyncContent())
		must(t, d.RestorePreResyncContent())
		if !bytes.Equal(content(t, d), held) {
			t.Fatalf("seed %d: the disk differs from the held content", seed)
		}
		must(t, d.DropPreResyncContent())
		if d.HasPreResyncContent() || d.PreResyncLogBytes() != 0 || !errors.Is(d.RestorePreResyncContent(), ErrNoSuchMarker) {
			t.Fatalf("seed %d: content is still held after the release", seed)
		}
		must(t, d.Rollback(1))
		if !bytes.Equal(content(t, d), marked) {
			t.Fatalf("seed %d: wrong content after rollback to the marker", seed)
		}
	}
}

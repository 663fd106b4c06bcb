package replica

import (
	"errors"
	"path/filepath"
	"testing"

	"vmctl/vm/memory"

	"vmctl/ha/wire"
)

// TestAbandonedCheckpoints checks that abandoned checkpoints do not accumulate markers, that a late
// End for such a checkpoint is refused, and that the committed checkpoint can still be resumed.
func TestAbandonedCheckpoints(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	src := newSource(t, 6, 3, cfg.Disks.(testDisks))
	r := mustOpen(t, cfg)
	src.attach(r)
	first, _ := src.mustCheckpoint()
	begin := func(n uint64) *staged {
		s, err := r.stage(t.Context(), beginMessage{Epoch: 3, Sequence: n, Root: n, RAMSize: ramPages * memory.PageSize})
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	var early *staged
	for n := first + 1; n < first+20; n++ {
		src.disks.writeMarker(t, n)
		s := begin(n)
		if n == first+10 {
			early = s
		} else if err := s.discard(); err != nil {
			t.Fatal(err)
		}
		marks, err := filepath.Glob(filepath.Join(src.disks.dir, "mark-*"))
		if err != nil || len(marks) > 3 {
			t.Fatalf("marks %v, %v", marks, err)
		}
	}
	src.disks.writeMarker(t, first+10) // recreate the merged marker
	end := &endMessage{Epoch: 3, Sequence: first + 10, Checksum: memory.NewChunkStreamChecksum().Sum(), BlobSum: emptySum}
	if err := r.commit(t.Context(), early, end, nil); !errors.Is(err, errSequenceUsed) {
		t.Errorf("commit of a superseded checkpoint: got %v, want errSequenceUsed", err)
	}
	if err := early.discard(); err != nil {
		t.Fatal(err)
	}
	if err := r.Close(); err != nil {
		t.Fatal(err)
	}
	if got := verify(t, cfg, src.ramAtPause, 4); got != first {
		t.Errorf("the replica has checkpoint %d, want %d", got, first)
	}
}

// TestFenceBeforeTheEnd checks that a fence just before a checkpoint's End frame prevents the
// commit.
func TestFenceBeforeTheEnd(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	src := newSource(t, 15, 3, cfg.Disks.(testDisks))
	r := mustOpen(t, cfg)
	l, _ := src.attach(r)
	n, _ := src.mustCheckpoint()
	l.alter = func(kind wire.FrameKind, _ any) {
		if kind != KindEnd {
			return
		}
		if err := r.FenceOlderEpochs(t.Context(), 9); err != nil {
			t.Error(err)
		}
	}
	if _, _, err := src.checkpoint(); !errors.Is(err, errStaleEpoch) {
		t.Errorf("checkpoint after a fence: got %v, want errStaleEpoch", err)
	}
	if s := mustStatus(t, r); s.Sequence != n || s.MinAcceptedEpoch != 9 {
		t.Errorf("the replica is at %d, floor %d", s.Sequence, s.MinAcceptedEpoch)
	}
}

package replica

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"testing"

	"vmctl/store/seedtest"
	"vmctl/vm/memory"
)

var viewRandom = seedtest.NewRand()

// TestViewsDuringCheckpoints opens views while newer checkpoints arrive. Each view, applied on top
// of its base if it is incremental, must equal the guest's memory at that checkpoint.
func TestViewsDuringCheckpoints(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	r := mustOpen(t, cfg)
	r.views.testMaxLockedPages = 20 // forces several passes
	s := newSource(t, 1, 1, cfg.Disks.(testDisks))
	s.attach(r)
	s.mustCheckpoint()
	stored := map[string][]byte{}
	incrementals := 0
	for n := range 40 {
		id := fmt.Sprint(n)
		type result struct {
			CheckpointCopy
			at  uint64
			err error
		}
		done := make(chan result, 1)
		go func() {
			var at uint64
			isStored := func(id string) bool { return stored[id] != nil }
			view, err := r.OpenCheckpointCopy(t.Context(), id, isStored, func(sequence uint64) error { at = sequence; return nil })
			done <- result{view, at, err}
		}()
		var got result
		for finished := false; !finished; {
			if viewRandom.IntN(50) == 0 {
				s.restartWithFullImage() // the next checkpoint is a full image
				s.attach(r)
			}
			s.mustCheckpoint()
			select {
			case got = <-done:
				finished = true
			default:
			}
		}
		if errors.Is(got.err, errReplaced) || errors.Is(got.err, errBusy) {
			continue
		}
		if got.err != nil {
			t.Fatal(got.err)
		}
		want := s.ramAtPause[got.Sequence]
		if want == nil || got.at != got.Sequence || !bytes.Equal(got.DeviceState, deviceStateOf(got.Sequence)) || got.Time != int64(got.Sequence)*1000 {
			t.Fatalf("the view does not match checkpoint %d; disks were requested at %d", got.Sequence, got.at)
		}
		now := make([]byte, len(want))
		runs, incremental := got.Memory.CopiedPageRuns()
		if incremental {
			copy(now, stored[got.BaseSnapshotID])
			incrementals++
		} else {
			runs = []memory.PageRun{{First: 0, Count: ramPages}}
		}
		if incremental != (got.BaseSnapshotID != "") {
			t.Errorf("incremental is %v, but the base is %q", incremental, got.BaseSnapshotID)
		}
		for _, run := range runs {
			from, end := run.First*memory.PageSize, (run.First+run.Count)*memory.PageSize
			if _, err := got.Memory.ReadAt(now[from:end], int64(from)); err != nil && !errors.Is(err, io.EOF) {
				t.Fatal(err)
			}
		}
		if !bytes.Equal(now, want) {
			t.Fatalf("the memory (base %q) does not match checkpoint %d", got.BaseSnapshotID, got.Sequence)
		}
		if err := got.Memory.Close(); err != nil {
			t.Error(err)
		}
		if viewRandom.IntN(4) > 0 {
			stored[id] = now
			if err := r.MarkStoredAsSnapshot(t.Context(), id); err != nil {
				t.Error(err)
			}
		}
	}
	if incrementals < 5 {
		t.Errorf("only %d copies were incremental", incrementals)
	}
}

// TestOpenViewErrors checks the errors that OpenCheckpointCopy returns when no view is possible.
func TestOpenViewErrors(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	r := mustOpen(t, cfg)
	disks := func(uint64) error { return nil }
	if _, err := r.OpenCheckpointCopy(t.Context(), "a", nil, disks); !errors.Is(err, ErrNoCheckpoint) {
		t.Errorf("without a checkpoint: %v", err)
	}
	s := newSource(t, 1, 1, cfg.Disks.(testDisks))
	s.attach(r)
	s.mustCheckpoint()
	broken := errors.New("broken")
	for range 2 { // a failure does not block the next attempt
		if _, err := r.OpenCheckpointCopy(t.Context(), "a", nil, func(uint64) error { return broken }); !errors.Is(err, broken) {
			t.Errorf("without disks: %v", err)
		}
	}
	if _, err := r.Promote(t.Context(), 2); err != nil {
		t.Fatal(err)
	}
	if _, err := r.OpenCheckpointCopy(t.Context(), "a", nil, disks); !errors.Is(err, ErrPromoted) {
		t.Errorf("after a promotion: got %v, want ErrPromoted", err)
	}
}

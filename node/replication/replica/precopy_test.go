package replica

import (
	"errors"
	"os"
	"sync/atomic"
	"testing"
)

// precopy sends the memory block by block while the guest keeps writing to it.
func (s *source) precopy() error {
	s.dirtyPages(4 * ramPages)
	if err := s.sender.CheckPeerHasSpaceForRAM(s.t.Context(), true); err != nil {
		return err
	}
	for s.copy.CollectDirty(); s.copy.PendingPages() > 0; s.dirtyPages(s.churn) {
		if _, err := s.copy.FillBuffer(s.t.Context(), 1, 1); err != nil {
			return err
		}
		if err := s.sender.SendPreCopy(s.t.Context(), OutgoingCheckpoint{Outdated: true}); err != nil {
			return err
		}
	}
	return nil
}

// startPrecopy returns an owner and a replica that has received the owner's pre-copy data.
func startPrecopy(t *testing.T, seed uint64) (Config, *source, *Replica, *link) {
	t.Helper()
	cfg := configIn(t, t.TempDir())
	src, r := newSource(t, seed, 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
	l, _ := src.attach(r)
	if err := src.precopy(); err != nil {
		t.Fatal(err)
	}
	return cfg, src, r, l
}

// requireCheckpoint closes a replica and checks that it holds exactly checkpoint n.
func requireCheckpoint(t *testing.T, cfg Config, src *source, r *Replica, n uint64) {
	t.Helper()
	if err := r.Close(); err != nil {
		t.Fatal(err)
	}
	if got := verify(t, cfg, src.ramAtPause, 4); got != n {
		t.Errorf("the replica has checkpoint %d, not %d", got, n)
	}
}

// TestPrecopy checks that the checkpoint after a pre-copy is exact, including pages that became
// zero, and carries only the changes. Abandoned pauses in between are harmless.
func TestPrecopy(t *testing.T) {
	for seed := range uint64(20) {
		cfg, src, r, _ := startPrecopy(t, seed)
		if mustStatus(t, r).Resumable {
			t.Fatal("a pre-copy pass counts as a complete checkpoint")
		}
		precopyBytes := src.sender.Progress().Bytes
		if seed%2 == 1 {
			src.churn = 5
			src.pause()
			if err := src.sender.SendGuestNetworkConnections(t.Context(), []byte("open")); err != nil {
				t.Fatal(err)
			}
		}
		n, sent := src.mustCheckpoint()
		if all := src.sender.Progress().Bytes; !sent.Full || sent.Bytes != all || all-precopyBytes >= precopyBytes {
			t.Errorf("%d bytes sent after a pre-copy of %d: %+v", all-precopyBytes, precopyBytes, sent)
		}
		if seed%4 >= 2 {
			n, _ = src.mustCheckpoint()
		}
		requireCheckpoint(t, cfg, src, r, n)
	}
}

// TestPrecopyLinkCut checks that a link cut at any frame leaves either no checkpoint or an exact
// checkpoint, and that the next link completes the replica.
func TestPrecopyLinkCut(t *testing.T) {
	for cut, completed := 0, false; !completed; cut++ {
		cfg := configIn(t, t.TempDir())
		src, r := newSource(t, uint64(cut), 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
		l, ended := src.attach(r)
		l.cut = l.frame + cut
		err := src.precopy()
		if err == nil {
			_, _, err = src.checkpoint()
		}
		if completed = err == nil; completed {
			l.cut = -1
		} else {
			if <-ended; !errors.Is(err, ErrLinkLost) {
				t.Fatal(err)
			}
			if left, _ := os.ReadDir(cfg.RAMDir); len(left) > 0 && !mustStatus(t, r).Resumable {
				t.Errorf("link cut at frame %d: leftover files %v", cut, left)
			}
			src.attach(r)
		}
		n, _ := src.mustCheckpoint()
		requireCheckpoint(t, cfg, src, r, n)
	}
}

// TestPrecopyIsNeverCommitted checks that pre-copy data is not committed by an End frame, after a
// fence, or after an invalidation.
func TestPrecopyIsNeverCommitted(t *testing.T) {
	t.Run("ended", func(t *testing.T) {
		cfg, src, r, l := startPrecopy(t, 1)
		if err := l.Send(KindEnd, endMessage{Epoch: 3, Sequence: src.sender.lastSequence.Load()}); err != nil {
			t.Fatal(err)
		}
		if kind, _, err := l.Receive(); err == nil {
			t.Errorf("the end message got a reply of kind %d, want a closed link", kind)
		}
		requireCheckpoint(t, cfg, src, r, 0)
	})
	t.Run("fenced", func(t *testing.T) {
		cfg, src, r, _ := startPrecopy(t, 2)
		if err := r.FenceOlderEpochs(t.Context(), 4); err != nil {
			t.Fatal(err)
		}
		if _, _, err := src.checkpoint(); !errors.Is(err, errStaleEpoch) {
			t.Errorf("the next checkpoint: got %v, want errStaleEpoch", err)
		}
		requireCheckpoint(t, cfg, src, r, 0)
	})
	t.Run("void", func(t *testing.T) {
		cfg, src, r, _ := startPrecopy(t, 3)
		if err := src.sender.InvalidateCheckpoints(t.Context(), "stopped"); err != nil {
			t.Fatal(err)
		}
		n, _ := src.mustCheckpoint() // a full image
		requireCheckpoint(t, cfg, src, r, n)
	})
}

// TestPrecopyOfADelta checks that a delta's pre-copy data has no effect before the commit, wherever
// the link is cut. It also checks that the reverse delta is correct when pages were sent twice.
func TestPrecopyOfADelta(t *testing.T) {
	for cut, completed := 0, false; !completed; cut++ {
		cfg := configIn(t, t.TempDir())
		src, r := newSource(t, uint64(cut), 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
		l, ended := src.attach(r)
		src.churn = 2
		before, _ := src.mustCheckpoint()
		l.cut = l.frame + cut
		var err error
		for pass := 0; pass < 3 && err == nil; pass++ {
			src.ram[0]++
			src.dirtyPages(2)
			src.fill(ramBytes)
			err = src.sender.SendPreCopy(t.Context(), OutgoingCheckpoint{})
		}
		if got := mustStatus(t, r); got.Sequence != before {
			t.Fatalf("a pre-copy pass advanced the sequence: %+v", got)
		}
		var n uint64
		var sent SendStats
		if err == nil {
			_, sent, err = src.checkpoint()
		}
		if completed = err == nil; !completed {
			<-ended
			src.attach(r)
			n, sent = src.mustCheckpoint()
			requireCheckpoint(t, cfg, src, r, n)
		} else if _, err := r.Promote(t.Context(), 4); err != nil {
			t.Fatal(err)
		} else if err := r.RevertToPreviousCheckpoint(t.Context()); err != nil {
			t.Fatal(err)
		} else {
			requireCheckpoint(t, cfg, src, r, before)
		}
		if sent.Full {
			t.Errorf("cut at frame %d: the checkpoint is a full image", cut)
		}
	}
}

// TestEndlessPrecopy checks that pre-copy data larger than guest memory is replaced by a full
// image, which is written in place.
func TestEndlessPrecopy(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	src, r := newSource(t, 1, 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
	src.attach(r)
	src.mustCheckpoint()
	for !src.sender.IsNextCheckpointFull() {
		src.dirtyPages(ramPages)
		src.fill(ramBytes)
		if err := src.sender.SendPreCopy(t.Context(), OutgoingCheckpoint{}); err != nil {
			t.Fatal(err)
		}
	}
	n, sent := src.mustCheckpoint()
	if requireCheckpoint(t, cfg, src, r, n); !sent.Full {
		t.Errorf("%+v", sent)
	}
}

// TestNewAgentBuildsOnTheReplica checks that a new agent sends only the pages that differ from the
// replica, and that a late checkpoint from the old agent is refused.
func TestNewAgentBuildsOnTheReplica(t *testing.T) {
	cfg, src, r, _ := startPrecopy(t, 1)
	src.mustCheckpoint()
	old := *src
	late := old.pause()
	src.copy, src.churn = nil, 5
	src.restart()
	src.attach(r)
	if _, err := old.sender.SendCheckpoint(t.Context(), late); !errors.Is(err, errSequenceUsed) {
		t.Errorf("the old agent's checkpoint: %v", err)
	}
	n, sent := src.mustCheckpoint()
	if sent.Full || sent.Pages > 40 {
		t.Errorf("%+v", sent)
	}
	if err := errors.Join(old.sender.Close(), old.copy.Close()); err != nil {
		t.Error(err)
	}
	requireCheckpoint(t, cfg, src, r, n)
}

// TestPrecopyOnHostLowOnMemory checks that the pre-copy data is discarded, and nothing is
// committed, when the peer runs low on memory.
func TestPrecopyOnHostLowOnMemory(t *testing.T) {
	var spare atomic.Int64
	spare.Store(ramBytes)
	cfg := configIn(t, t.TempDir())
	cfg.SpareMemory = spare.Load
	src, r := newSource(t, 1, 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
	src.attach(r)
	if err := src.precopy(); err != nil {
		t.Fatal(err)
	}
	spare.Store(-1)
	if _, _, err := src.checkpoint(); !errors.Is(err, errNoMemory) {
		t.Errorf("the next checkpoint: got %v, want errNoMemory", err)
	}
	if left, _ := os.ReadDir(cfg.RAMDir); len(left) > 0 {
		t.Errorf("leftover files: %v", left)
	}
}

// TestNextSequenceDuringInvalidate lets the race detector check that a snapshot can take a sequence
// number while checkpoints are being invalidated.
func TestNextSequenceDuringInvalidate(t *testing.T) {
	cfg, src, r, _ := startPrecopy(t, 4)
	result := make(chan error)
	go func() {
		_, err := src.sender.NextSequence()
		result <- err
	}()
	if err := errors.Join(src.sender.InvalidateCheckpoints(t.Context(), "stopped"), <-result); err != nil {
		t.Fatal(err)
	}
	n, _ := src.mustCheckpoint()
	requireCheckpoint(t, cfg, src, r, n)
}

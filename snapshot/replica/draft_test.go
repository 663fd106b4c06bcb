package replica

import (
	"errors"
	"os"
	"sync/atomic"
	"testing"
)

// precopy sends the memory block by block while the guest keeps writing to it.
func (s *source) draft() error {
	s.scribble(4 * ramPages)
	if err := s.sender.Reserve(s.t.Context(), true); err != nil {
		return err
	}
	for s.copy.Refresh(); s.copy.Pending() > 0; s.scribble(s.churn) {
		if _, err := s.copy.Fill(s.t.Context(), 1, 1); err != nil {
			return err
		}
		if err := s.sender.Flush(s.t.Context(), Outgoing{Outdated: true}); err != nil {
			return err
		}
	}
	return nil
}

// startPrecopy returns an owner and a replica that has received the owner's pre-copy data.
func drafting(t *testing.T, seed uint64) (Config, *source, *Replica, *link) {
	t.Helper()
	cfg := peerIn(t, t.TempDir())
	src, r := newSource(t, seed, 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
	l, _ := src.attach(r)
	if err := src.draft(); err != nil {
		t.Fatal(err)
	}
	return cfg, src, r, l
}

// requireCheckpoint closes a replica and checks that it holds exactly checkpoint n.
func holds(t *testing.T, cfg Config, src *source, r *Replica, n uint64) {
	t.Helper()
	if err := r.Close(); err != nil {
		t.Fatal(err)
	}
	if got := verify(t, cfg, src.instants, 4); got != n {
		t.Errorf("the replica has checkpoint %d, not %d", got, n)
	}
}

// TestPrecopy checks that the checkpoint after a pre-copy is exact, including pages that became
// zero, and carries only the changes. Abandoned pauses in between are harmless.
func TestDraft(t *testing.T) {
	for seed := range uint64(20) {
		cfg, src, r, _ := drafting(t, seed)
		if mustStatus(t, r).Complete {
			t.Fatal("a draft counts")
		}
		drafted := src.sender.Progress().Bytes
		if seed%2 == 1 {
			src.churn = 5
			src.pause()
			if err := src.sender.Tell(t.Context(), []byte("open")); err != nil {
				t.Fatal(err)
			}
		}
		n, sent := src.mustCheckpoint()
		if all := src.sender.Progress().Bytes; !sent.Full || sent.Bytes != all || all-drafted >= drafted {
			t.Errorf("%d bytes after a draft of %d: %+v", all-drafted, drafted, sent)
		}
		if seed%4 >= 2 {
			n, _ = src.mustCheckpoint()
		}
		holds(t, cfg, src, r, n)
	}
}

// TestPrecopyLinkCut checks that a link cut at any frame leaves either no checkpoint or an exact
// checkpoint, and that the next link completes the replica.
func TestDraftThatIsCut(t *testing.T) {
	for cut, through := 0, false; !through; cut++ {
		cfg := peerIn(t, t.TempDir())
		src, r := newSource(t, uint64(cut), 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
		l, ended := src.attach(r)
		l.cut = l.frame + cut
		err := src.draft()
		if err == nil {
			_, _, err = src.checkpoint()
		}
		if through = err == nil; through {
			l.cut = -1
		} else {
			if <-ended; !errors.Is(err, ErrLink) {
				t.Fatal(err)
			}
			if left, _ := os.ReadDir(cfg.RAMDir); len(left) > 0 && !mustStatus(t, r).Complete {
				t.Errorf("cut at frame %d: %v is left", cut, left)
			}
			src.attach(r)
		}
		n, _ := src.mustCheckpoint()
		holds(t, cfg, src, r, n)
	}
}

// TestPrecopyIsNeverCommitted checks that pre-copy data is not committed by an End frame, after a
// fence, or after an invalidation.
func TestDraftIsNeverCommitted(t *testing.T) {
	t.Run("ended", func(t *testing.T) {
		cfg, src, r, l := drafting(t, 1)
		if err := l.Send(KindEnd, End{Epoch: 3, Sequence: src.sender.number.Load()}); err != nil {
			t.Fatal(err)
		}
		if kind, _, err := l.Receive(); err == nil {
			t.Errorf("it is answered with kind %d", kind)
		}
		holds(t, cfg, src, r, 0)
	})
	t.Run("fenced", func(t *testing.T) {
		cfg, src, r, _ := drafting(t, 2)
		if err := r.Fence(t.Context(), 4); err != nil {
			t.Fatal(err)
		}
		if _, _, err := src.checkpoint(); !errors.Is(err, errStale) {
			t.Errorf("the checkpoint after it: %v", err)
		}
		holds(t, cfg, src, r, 0)
	})
	t.Run("void", func(t *testing.T) {
		cfg, src, r, _ := drafting(t, 3)
		if err := src.sender.Void(t.Context(), "stopped"); err != nil {
			t.Fatal(err)
		}
		n, _ := src.mustCheckpoint() // a full image
		holds(t, cfg, src, r, n)
	})
}

// TestPrecopyOfADelta checks that a delta's pre-copy data has no effect before the commit, wherever
// the link is cut. It also checks that the reverse delta is correct when pages were sent twice.
func TestDraftOfADelta(t *testing.T) {
	for cut, through := 0, false; !through; cut++ {
		cfg := peerIn(t, t.TempDir())
		src, r := newSource(t, uint64(cut), 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
		l, ended := src.attach(r)
		src.churn = 2
		before, _ := src.mustCheckpoint()
		l.cut = l.frame + cut
		var err error
		for pass := 0; pass < 3 && err == nil; pass++ {
			src.ram[0]++
			src.scribble(2)
			src.fill(ramBytes)
			err = src.sender.Flush(t.Context(), Outgoing{})
		}
		if got := mustStatus(t, r); got.Sequence != before {
			t.Fatalf("a draft counts: %+v", got)
		}
		var n uint64
		var sent Sent
		if err == nil {
			_, sent, err = src.checkpoint()
		}
		if through = err == nil; !through {
			<-ended
			src.attach(r)
			n, sent = src.mustCheckpoint()
			holds(t, cfg, src, r, n)
		} else if _, err := r.TakeOver(t.Context(), 4); err != nil {
			t.Fatal(err)
		} else if err := r.StepBack(t.Context()); err != nil {
			t.Fatal(err)
		} else {
			holds(t, cfg, src, r, before)
		}
		if sent.Full {
			t.Errorf("cut at frame %d: the checkpoint is a full image", cut)
		}
	}
}

// TestEndlessPrecopy checks that pre-copy data larger than guest memory is replaced by a full
// image, which is written in place.
func TestEndlessDraft(t *testing.T) {
	cfg := peerIn(t, t.TempDir())
	src, r := newSource(t, 1, 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
	src.attach(r)
	src.mustCheckpoint()
	for !src.sender.Full() {
		src.scribble(ramPages)
		src.fill(ramBytes)
		if err := src.sender.Flush(t.Context(), Outgoing{}); err != nil {
			t.Fatal(err)
		}
	}
	n, sent := src.mustCheckpoint()
	if holds(t, cfg, src, r, n); !sent.Full {
		t.Errorf("%+v", sent)
	}
}

// TestPrecopyWithOlderPeer checks that a peer on release 74ae0454 receives no pre-copy data that it
// would refuse.
func TestDraftsForTheRelease(t *testing.T) {
	cfg, src, r, _ := drafting(t, 1)
	src.sender.precopy = false
	src.scribble(4 * ramPages)
	if src.fill(ramBytes); src.sender.CanFlush() {
		t.Error("a draft may grow beyond the guest's memory")
	}
	src.mustCheckpoint()
	if src.sender.CanFlush() {
		t.Error("a delta may have a draft")
	}
	if !src.sender.PreferFull() || src.sender.PreferFull() {
		t.Error("a delta that outgrows the buffer does not become a full image, once")
	}
	if err := src.draft(); err != nil {
		t.Fatal(err)
	}
	n, _ := src.mustCheckpoint()
	holds(t, cfg, src, r, n)
}

// TestNewAgentBuildsOnTheReplica checks that a new agent sends only the pages that differ from the
// replica, and that a late checkpoint from the old agent is refused.
func TestNewAgentBuildsOnTheReplica(t *testing.T) {
	cfg, src, r, _ := drafting(t, 1)
	src.mustCheckpoint()
	old := *src
	late := old.pause()
	src.copy, src.churn = nil, 5
	src.restart()
	src.attach(r)
	if _, err := old.sender.Send(t.Context(), late); !errors.Is(err, errUsed) {
		t.Errorf("the old agent's checkpoint: %v", err)
	}
	n, sent := src.mustCheckpoint()
	if sent.Full || sent.Pages > 40 {
		t.Errorf("%+v", sent)
	}
	if err := errors.Join(old.sender.Close(), old.copy.Close()); err != nil {
		t.Error(err)
	}
	holds(t, cfg, src, r, n)
}

// TestPrecopyOnHostLowOnMemory checks that the pre-copy data is discarded, and nothing is
// committed, when the peer runs low on memory.
func TestDraftOnAHostThatGetsShort(t *testing.T) {
	var room atomic.Int64
	room.Store(ramBytes)
	cfg := peerIn(t, t.TempDir())
	cfg.Room = room.Load
	src, r := newSource(t, 1, 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
	src.attach(r)
	if err := src.draft(); err != nil {
		t.Fatal(err)
	}
	room.Store(-1)
	if _, _, err := src.checkpoint(); !errors.Is(err, errNoRoom) {
		t.Errorf("the checkpoint after it: %v", err)
	}
	if left, _ := os.ReadDir(cfg.RAMDir); len(left) > 0 {
		t.Errorf("%v is left", left)
	}
}

// TestNextSequenceDuringInvalidate lets the race detector check that a snapshot can take a sequence
// number concurrently with Invalidate.
func TestNumberBesideVoid(t *testing.T) {
	cfg, src, r, _ := drafting(t, 4)
	taken := make(chan error)
	go func() {
		_, err := src.sender.Number()
		taken <- err
	}()
	if err := errors.Join(src.sender.Void(t.Context(), "stopped"), <-taken); err != nil {
		t.Fatal(err)
	}
	n, _ := src.mustCheckpoint()
	holds(t, cfg, src, r, n)
}

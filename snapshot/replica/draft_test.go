package replica

import (
	"context"
	"errors"
	"os"
	"sync/atomic"
	"testing"

	"vmctl/snapshot/memory"
)

// draft sends the memory block by block, while the guest writes all over it.
func (s *source) draft() error {
	s.scribble(4 * ramPages)
	return s.sender.Draft(s.t.Context(), ramBytes, true, func(ctx context.Context, each func(memory.Range) error) error {
		for block := uint64(0); block*64 < ramPages; block++ {
			part := memory.Range{First: block, End: block + 1}
			if _, err := memory.Scan(ctx, s.live, s.shadow, s.sender.Delta(), memory.Options{Part: part}); err != nil {
				return err
			}
			if err := each(part); err != nil {
				return err
			}
			s.scribble(s.churn)
		}
		return nil
	})
}

// drafting is an owner whose draft has arrived.
func drafting(t *testing.T, seed uint64) (Config, *source, *Replica, *link) {
	t.Helper()
	cfg := peerIn(t, t.TempDir())
	src, r := newSource(t, seed, 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
	l, _ := src.attach(r)
	if !src.sender.Drafts(ramBytes) {
		t.Fatal("no draft is due for a replica without memory")
	}
	if err := src.draft(); err != nil {
		t.Fatal(err)
	}
	return cfg, src, r, l
}

// holds ends a replica, which must have checkpoint n exactly.
func holds(t *testing.T, cfg Config, src *source, r *Replica, n uint64) {
	t.Helper()
	if err := r.Close(); err != nil {
		t.Fatal(err)
	}
	if got := verify(t, cfg, src.instants, 4); got != n {
		t.Errorf("the replica has checkpoint %d, not %d", got, n)
	}
}

// TestDraft: the checkpoint after a draft is exact, also where pages have become zero, and carries
// only what has changed. Pauses that came to nothing in between do no harm.
func TestDraft(t *testing.T) {
	for seed := range uint64(20) {
		cfg, src, r, _ := drafting(t, seed)
		if mustStatus(t, r).Complete || src.sender.Drafts(ramBytes) {
			t.Fatal("a draft counts, or another one is due")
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

// TestDraftThatIsCut: wherever the link ends, the replica has nothing or an exact checkpoint, and
// the next link makes it complete.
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

// TestDraftIsNeverCommitted: not by a sender that ends it as a checkpoint, and not after the guest was
// ended or taken over.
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
		n, _ := src.mustCheckpoint() // of all pages
		holds(t, cfg, src, r, n)
	})
}

// TestNoDraft: none goes to a replica that has memory, or may have no room for all.
func TestNoDraft(t *testing.T) {
	cfg := peerIn(t, t.TempDir())
	cfg.Room = func() int64 { return ramBytes }
	src, r := newSource(t, 1, 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
	if src.attach(r); src.sender.Drafts(ramBytes + 1) {
		t.Error("a draft is due that has no room")
	}
	src.mustCheckpoint()
	src.restart()
	if src.attach(r); src.sender.Drafts(1) {
		t.Error("a draft is due beside a checkpoint")
	}
}

// TestDraftOnAHostThatGetsShort: the draft is given up, and nothing is committed.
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

// TestNumberBesideVoid: a snapshot takes its number whenever it likes. The race detector sees what is not guarded.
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

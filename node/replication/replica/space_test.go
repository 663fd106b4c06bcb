package replica

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"vmctl/ha/wire"
	"vmctl/vm/memory"
)

const ramBytes = ramPages * memory.PageSize

// replicaWithSpareMemory returns a replica that holds a checkpoint and has *spare bytes of spare
// memory.
func replicaWithSpareMemory(t *testing.T, spare *int64) (Config, *source, *Replica, *[]string) {
	t.Helper()
	cfg, kinds := configIn(t, t.TempDir()), &[]string{}
	cfg.SpareMemory = func() int64 { return *spare }
	cfg.OnEvent = func(kind, _ string) { *kinds = append(*kinds, kind) }
	src := newSource(t, 31, 3, cfg.Disks.(testDisks))
	r := mustOpen(t, cfg)
	src.attach(r)
	src.mustCheckpoint()
	src.mustCheckpoint()
	return cfg, src, r, kinds
}

// checkpointOutdated sends a checkpoint with the given value of Outdated.
func (s *source) checkpointOutdated(outdated bool) (uint64, SendStats, error) {
	s.t.Helper()
	s.dirtyPages(s.churn)
	if err := s.sender.CheckPeerHasSpaceForRAM(context.Background(), outdated); err != nil {
		return 0, SendStats{}, err
	}
	out := s.pause()
	out.Outdated = outdated
	sent, err := s.sender.SendCheckpoint(context.Background(), out)
	return out.Sequence, sent, err
}

// TestOneImageAtATime checks that a new image that does not fit next to the current image replaces
// it only if the replica is outdated.
func TestOneImageAtATime(t *testing.T) {
	for name, c := range map[string]struct {
		spare    int64
		outdated bool
		discards bool
		want     error
	}{
		"room for both":               {spare: ramBytes, outdated: true},
		"room for one":                {spare: 45 * memory.PageSize, outdated: true, discards: true},
		"room for one, and it counts": {spare: memory.PageSize, want: errNoMemory},
		"this host is short":          {spare: -1, outdated: true, discards: true, want: errNoMemory},
		"it is short, and it counts":  {spare: -1, want: errNoMemory},
	} {
		t.Run(name, func(t *testing.T) {
			spare := int64(ramBytes)
			cfg, src, r, kinds := replicaWithSpareMemory(t, &spare)
			initial := mustStatus(t, r)
			src.restartWithFullImage() // a new agent sends all memory again
			spare = c.spare
			l, _ := dial(r)
			ready, err := src.sender.Attach(t.Context(), l)
			if want := max(1, c.spare+initial.AllocatedRAMBytes); err != nil || ready.SpaceForImage != want {
				t.Errorf("capacity for an image: %d, want %d, %v", ready.SpaceForImage, want, err)
			}
			n, sent, err := src.checkpointOutdated(c.outdated)
			if !errors.Is(err, c.want) || err == nil && !sent.Full {
				t.Errorf("%v, full %t; want %v", err, sent.Full, c.want)
			}
			status := mustStatus(t, r)
			if lost := status.Sequence == initial.Sequence && !status.Resumable; lost != (c.discards && c.want != nil) || (len(*kinds) > 0) != c.discards {
				t.Errorf("%+v, noted %q", status, *kinds)
			}
			if c.want == nil && (status.Sequence != n || !status.Resumable) {
				t.Errorf("status %+v, want checkpoint %d", status, n)
			}
			spare = ramBytes
			src.attach(r)
			if n, _, err = src.checkpointOutdated(true); err != nil {
				t.Fatalf("after memory was freed: %v", err)
			}
			_ = r.Close()
			if got := verify(t, cfg, src.ramAtPause, 4); got != n {
				t.Errorf("the replica has checkpoint %d, want %d", got, n)
			}
		})
	}
}

// TestShortOfMemory checks that a host that is short of memory discards the image only after the
// owner has marked the replica outdated.
func TestShortOfMemory(t *testing.T) {
	spare := int64(ramBytes)
	cfg, src, r, kinds := replicaWithSpareMemory(t, &spare)
	initial := mustStatus(t, r)
	spare = -1
	if _, _, err := src.checkpointOutdated(false); !errors.Is(err, errNoMemory) || len(*kinds) > 0 {
		t.Errorf("%v, noted %q", err, *kinds)
	}
	if s := mustStatus(t, r); s != initial {
		t.Errorf("%+v, was %+v", s, initial)
	}
	if _, _, err := src.checkpointOutdated(true); !errors.Is(err, errNoMemory) || len(*kinds) != 1 {
		t.Errorf("%v, noted %q", err, *kinds)
	}
	if s := mustStatus(t, r); s.HasMemory || s.Resumable || s.Sequence != initial.Sequence {
		t.Errorf("%+v", s)
	}
	files, err := os.ReadDir(cfg.RAMDir)
	if err != nil || len(files) > 0 {
		t.Errorf("%v, %v", files, err)
	}
	if _, err := r.Promote(t.Context(), 4); !errors.Is(err, ErrMemoryAbsent) {
		t.Errorf("Promote: got %v, want ErrMemoryAbsent", err)
	}
}

// TestOutOfMemoryDuringImage checks that an outdated image is discarded when memory runs out while
// a new image arrives. The size of an image cannot be predicted exactly.
func TestOutOfMemoryDuringImage(t *testing.T) {
	for _, outdated := range []bool{true, false} {
		spare, full := int64(ramBytes), false
		cfg, src, r, kinds := replicaWithSpareMemory(t, &spare)
		initial := mustStatus(t, r)
		r.files.hook = func(change, path string) error {
			if full && change == "page" && !strings.Contains(initial.RAMPath, path) {
				if _, err := os.Stat(initial.RAMPath); err == nil {
					return syscall.ENOSPC // for as long as the old image exists
				}
			}
			return nil
		}
		full = true
		src.restartWithFullImage()
		src.attach(r)
		if _, _, err := src.checkpointOutdated(outdated); !errors.Is(err, errCommitFailed) {
			t.Errorf("outdated %t: %v", outdated, err)
		}
		if s := mustStatus(t, r); s.Resumable == outdated || (len(*kinds) == 1) != outdated {
			t.Errorf("outdated %t: %+v, events %q", outdated, s, *kinds)
		}
		n, _, err := src.checkpointOutdated(outdated)
		if (err == nil) != outdated {
			t.Errorf("outdated %t, next checkpoint: %v", outdated, err)
		}
		if !outdated {
			n = initial.Sequence
		}
		_ = r.Close()
		if got := verify(t, cfg, src.ramAtPause, 4); got != n {
			t.Errorf("outdated %t: the replica has checkpoint %d, want %d", outdated, got, n)
		}
	}
}

// TestPrepareRAMFile checks that the first full image is written to the prepared file, on which
// QEMU may already have started. A file with a partial image is not reused, and no file is prepared
// while a checkpoint has memory.
func TestPrepareRAMFile(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	cfg.MaxRAM = func() int64 { return ramBytes }
	src, r := newSource(t, 7, 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
	prepare := func() (path string, file os.FileInfo) {
		t.Helper()
		if err := r.PrepareRAMFile(t.Context()); err != nil {
			t.Fatal(err)
		}
		s := mustStatus(t, r)
		if s.IncomingRAMPath == "" {
			return "", nil
		}
		file, err := os.Stat(s.IncomingRAMPath)
		if err != nil || s.Resumable {
			t.Fatalf("%+v: %v", s, err)
		}
		return s.IncomingRAMPath, file
	}
	partial, _ := prepare()
	if again, _ := prepare(); again != partial {
		t.Errorf("two RAM files were prepared: %s and %s", partial, again)
	}
	l, ended := src.attach(r)
	l.cut = l.frame + 3
	if _, _, err := src.checkpoint(); !errors.Is(err, ErrLinkLost) {
		t.Fatal(err)
	}
	<-ended
	path, file := prepare()
	if path == partial {
		t.Error("a RAM file with a partial image was reused")
	}
	src.attach(r)
	src.mustCheckpoint()
	src.mustCheckpoint()
	s := mustStatus(t, r)
	if now, err := os.Stat(s.RAMPath); err != nil || !s.Resumable || s.RAMPath != path || !os.SameFile(file, now) || s.IncomingRAMPath != "" {
		t.Errorf("the checkpoint is not in the prepared file %s: %+v, %v", path, s, err)
	}
	if more, _ := prepare(); more != "" {
		t.Errorf("%s was prepared although a checkpoint exists", more)
	}
	// After the memory is lost, the new image must not go to the file that the record names.
	if err := os.Remove(s.RAMPath); err != nil {
		t.Fatal(err)
	}
	if err := r.Close(); err != nil {
		t.Fatal(err)
	}
	r = mustOpen(t, cfg)
	path, _ = prepare()
	src.restartWithFullImage()
	src.attach(r)
	src.mustCheckpoint()
	if s := mustStatus(t, r); !s.Resumable || s.RAMPath != path {
		t.Errorf("the checkpoint is not in the prepared file %s: %+v", path, s)
	}
	if err := r.Close(); err != nil {
		t.Fatal(err)
	}
	verify(t, cfg, src.ramAtPause, 4)
}

// TestUnusedPreparedFileIsRemoved checks that a file prepared while an image is already arriving is
// removed at the commit.
func TestUnusedPreparedFileIsRemoved(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	cfg.MaxRAM = func() int64 { return ramBytes }
	src, r := newSource(t, 7, 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
	l, _ := src.attach(r)
	prepared := ""
	l.alter = func(kind wire.FrameKind, _ any) {
		if kind != KindEnd {
			return
		}
		if err := r.PrepareRAMFile(t.Context()); err != nil {
			t.Error(err)
		}
		prepared = mustStatus(t, r).IncomingRAMPath
	}
	src.mustCheckpoint()
	images, err := filepath.Glob(filepath.Join(cfg.RAMDir, "*.ram"))
	if s := mustStatus(t, r); err != nil || prepared == "" || prepared == s.RAMPath || len(images) != 1 || images[0] != s.RAMPath {
		t.Errorf("%v, %v: the checkpoint is in %s, the prepared file was %q", images, err, s.RAMPath, prepared)
	}
}

// TestIncomingPathWhileOutdated checks that the path of an incoming image is published only if the
// current image is outdated, and is withdrawn when the incoming image is discarded.
func TestIncomingPathWhileOutdated(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	src, r := newSource(t, 7, 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
	src.attach(r)
	src.mustCheckpoint()
	before := mustStatus(t, r)
	for i, outdated := range []bool{false, true} {
		n := before.Sequence + 10 + uint64(i)
		incoming, err := r.stage(t.Context(), beginMessage{Epoch: 3, Sequence: n, Root: n, RAMSize: ramBytes, Outdated: outdated})
		if err != nil {
			t.Fatal(err)
		}
		if s := mustStatus(t, r); (s.IncomingRAMPath == incoming.path) != outdated || !s.Resumable || s.RAMPath != before.RAMPath {
			t.Errorf("outdated %t, incoming file %s: %+v", outdated, incoming.path, s)
		}
		if err := incoming.discard(); err != nil {
			t.Fatal(err)
		}
		if s := mustStatus(t, r); s.IncomingRAMPath != "" {
			t.Errorf("IncomingRAMPath is still set: %+v", s)
		}
	}
}

package replica

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"vmctl/ha/wire"
)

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

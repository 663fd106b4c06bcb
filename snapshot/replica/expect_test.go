package replica

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"vmctl/snapshot/wire"
)

// TestPrepareRAMFile checks that the first full image is written to the prepared file, on which
// QEMU may already have started. A file with a partial image is not reused, and no file is prepared
// while a checkpoint has memory.
func TestExpect(t *testing.T) {
	cfg := peerIn(t, t.TempDir())
	cfg.MaxRAM = func() int64 { return ramBytes }
	src, r := newSource(t, 7, 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
	expect := func() (path string, file os.FileInfo) {
		t.Helper()
		if err := r.Expect(t.Context()); err != nil {
			t.Fatal(err)
		}
		s := mustStatus(t, r)
		if s.Coming == "" {
			return "", nil
		}
		file, err := os.Stat(s.Coming)
		if err != nil || s.Complete {
			t.Fatalf("%+v: %v", s, err)
		}
		return s.Coming, file
	}
	spoilt, _ := expect()
	if again, _ := expect(); again != spoilt {
		t.Errorf("two files are expected: %s and %s", spoilt, again)
	}
	l, ended := src.attach(r)
	l.cut = l.frame + 3
	if _, _, err := src.checkpoint(); !errors.Is(err, ErrLink) {
		t.Fatal(err)
	}
	<-ended
	path, file := expect()
	if path == spoilt {
		t.Error("a file with a part of an image is expected")
	}
	src.attach(r)
	src.mustCheckpoint()
	src.mustCheckpoint()
	s := mustStatus(t, r)
	if now, err := os.Stat(s.RAMPath); err != nil || !s.Complete || s.RAMPath != path || !os.SameFile(file, now) || s.Coming != "" {
		t.Errorf("expected at %s: %+v, %v", path, s, err)
	}
	if more, _ := expect(); more != "" {
		t.Errorf("beside a checkpoint %s is expected", more)
	}
	// After the memory is lost, the new image must not go to the file that the record names.
	if err := os.Remove(s.RAMPath); err != nil {
		t.Fatal(err)
	}
	if err := r.Close(); err != nil {
		t.Fatal(err)
	}
	r = mustOpen(t, cfg)
	path, _ = expect()
	src.restartAnew()
	src.attach(r)
	src.mustCheckpoint()
	if s := mustStatus(t, r); !s.Complete || s.RAMPath != path {
		t.Errorf("expected at %s: %+v", path, s)
	}
	if err := r.Close(); err != nil {
		t.Fatal(err)
	}
	verify(t, cfg, src.instants, 4)
}

// TestUnusedPreparedFileIsRemoved checks that a file prepared while an image is already arriving is
// removed at the commit.
func TestExpectedInVain(t *testing.T) {
	cfg := peerIn(t, t.TempDir())
	cfg.MaxRAM = func() int64 { return ramBytes }
	src, r := newSource(t, 7, 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
	l, _ := src.attach(r)
	expected := ""
	l.alter = func(kind wire.Kind, _ any) {
		if kind != KindEnd {
			return
		}
		if err := r.Expect(t.Context()); err != nil {
			t.Error(err)
		}
		expected = mustStatus(t, r).Coming
	}
	src.mustCheckpoint()
	images, err := filepath.Glob(filepath.Join(cfg.RAMDir, "*.ram"))
	if s := mustStatus(t, r); err != nil || expected == "" || expected == s.RAMPath || len(images) != 1 || images[0] != s.RAMPath {
		t.Errorf("%v, %v: the checkpoint is in %s, it was expected in %q", images, err, s.RAMPath, expected)
	}
}

// TestIncomingPathWhileOutdated checks that the path of an incoming image is published only if the
// current image is outdated, and is withdrawn when the incoming image is discarded.
func TestImageInPlaceOfOneThatDoesNotCount(t *testing.T) {
	cfg := peerIn(t, t.TempDir())
	src, r := newSource(t, 7, 3, cfg.Disks.(testDisks)), mustOpen(t, cfg)
	src.attach(r)
	src.mustCheckpoint()
	before := mustStatus(t, r)
	for i, outdated := range []bool{false, true} {
		n := before.Sequence + 10 + uint64(i)
		coming, err := r.stage(t.Context(), Begin{Epoch: 3, Sequence: n, Root: n, RAMSize: ramBytes, Outdated: outdated})
		if err != nil {
			t.Fatal(err)
		}
		if s := mustStatus(t, r); (s.Coming == coming.path) != outdated || !s.Complete || s.RAMPath != before.RAMPath {
			t.Errorf("outdated %t, %s comes: %+v", outdated, coming.path, s)
		}
		if err := coming.discard(); err != nil {
			t.Fatal(err)
		}
		if s := mustStatus(t, r); s.Coming != "" {
			t.Errorf("nothing comes any more: %+v", s)
		}
	}
}

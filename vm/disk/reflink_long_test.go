//go:build long

package disk

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"vmctl/store/mounts/mountstest"
	"vmctl/store/needtest"
	"vmctl/store/sparse"
)

func TestDiskSharesTheBlocksOfItsImage(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	dir, elsewhere := mountstest.XFS(t), mountstest.XFS(t)
	const size = reflinkStep + mib + 512 // a larger disk cannot share the last step
	source := fileWithData(t, filepath.Join(dir, "image"), size, mib, mib, size-mib)
	image, err := InspectImage(t.Context(), QEMUImg{}, source.Name())
	if err != nil {
		t.Fatal(err)
	}

	for _, test := range []struct {
		options   CreateOptions
		sharedMiB int64
	}{
		{CreateOptions{Path: filepath.Join(dir, "same size")}, 2},
		{CreateOptions{Path: filepath.Join(dir, "larger"), Size: 2 * reflinkStep}, 1},
		{CreateOptions{Path: filepath.Join(dir, "preallocated"), Preallocate: true}, 0},
		{CreateOptions{Path: filepath.Join(elsewhere, "another file system")}, 0},
	} {
		test.options.Format = "raw"
		path := test.options.Path
		if err := image.CopyTo(t.Context(), QEMUImg{}, test.options); err != nil {
			t.Fatal(err)
		}
		if !bytes.Equal(contentOf(t, path)[:size], contentOf(t, source.Name())) {
			t.Errorf("%s differs", path)
		}
		if shared := SharedBytes(t.Context(), path); shared/mib != test.sharedMiB {
			t.Errorf("%s shares %d bytes, want %d MiB", path, shared, test.sharedMiB)
		}
	}
}

func TestCopyOfFileInUseHasTheCapturedContents(t *testing.T) {
	const size = 8 * mib
	dir := mountstest.XFS(t)
	live := fileWithData(t, filepath.Join(dir, "live"), size, 4*mib, 0)
	captured := contentOf(t, live.Name())

	// The guest overwrites data, discards data and fills a hole.
	overwritten := sparse.Ranges{sparse.Between(0, mib), sparse.Between(2*mib, 3*mib), sparse.Between(6*mib, 7*mib)}
	_, first := live.WriteAt(bytes.Repeat([]byte{1}, mib), 0)
	_, second := live.WriteAt(bytes.Repeat([]byte{2}, mib), 6*mib)
	if err := errors.Join(first, second, sparse.PunchHole(int(live.Fd()), 2*mib, mib)); err != nil {
		t.Fatal(err)
	}

	contents := NewContents(bytes.NewReader(captured), size, sparse.Ranges{sparse.Between(0, 4*mib)})
	contents.File, contents.Overwritten = live, func() (sparse.Ranges, error) { return overwritten, nil }
	target := fileWithData(t, filepath.Join(dir, "copy"), size, 0).Name()
	if err := contents.CopyTo(t.Context(), target, func(int64) {}); err != nil {
		t.Fatal(err)
	}
	if shared := SharedBytes(t.Context(), target); !bytes.Equal(contentOf(t, target), captured) || shared != 2*mib {
		t.Errorf("the copy differs, or does not share the 2 MiB that are unchanged, but %d bytes", shared)
	}

	contents.Overwritten = func() (sparse.Ranges, error) { return nil, os.ErrClosed }
	err := contents.CopyTo(t.Context(), fileWithData(t, filepath.Join(dir, "second"), size, 0).Name(), func(int64) {})
	if !errors.Is(err, os.ErrClosed) {
		t.Errorf("a copy that may have missed a write ends with %v", err)
	}
}

func TestSharedBlocksFollowTheDisks(t *testing.T) {
	const pieces, piece = 1024, 4 << 10 // more extents than one FIEMAP returns
	dir := mountstest.XFS(t)
	var offsets []int64
	for i := range int64(pieces) {
		offsets = append(offsets, 2*i*piece)
	}
	base := fileWithData(t, filepath.Join(dir, "base"), 8*mib, piece, offsets...)

	var blocks SharedBlocks
	disks := []string{base.Name()}
	want := func(when string, owed int64) {
		t.Helper()
		if got := blocks.Owed(dir); got != owed || blocks.Owed(t.TempDir()) != 0 {
			t.Errorf("%s: %d bytes are owed, want %d", when, got, owed)
		}
	}
	blocks.CatchUp(t.Context(), disks, nil)
	want("at first", 0)

	var clone *os.File
	for _, name := range []string{"first", "second"} {
		clone = fileWithData(t, filepath.Join(dir, name), 8*mib, 0)
		if _, err := Reflink(t.Context(), base, clone, 8*mib, func(int64, int64) {}); err != nil {
			t.Fatal(err)
		}
		disks = append(disks, clone.Name())
		blocks.CatchUp(t.Context(), disks, nil)
	}
	want("with two clones", 8*mib)

	_, err := clone.WriteAt(make([]byte, 4*mib), 0)
	if err = errors.Join(err, clone.Sync()); err != nil {
		t.Fatal(err)
	}
	blocks.Count(t.Context(), disks, nil)
	want("after a write", 6*mib)

	if err := os.Remove(clone.Name()); err != nil {
		t.Fatal(err)
	}
	blocks.CatchUp(t.Context(), disks[:2], nil)
	want("after a removal", 4*mib)
}

package disk

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"vmctl/store/durable"
	"vmctl/store/durable/durabletest"
	"vmctl/store/seedtest"
	"vmctl/store/sparse"
)

// newPatch creates an image and a patch with data and holes in dir, and returns what the image must become.
func newPatch(t *testing.T, dir string, random *rand.Rand) (_ Patch, want []byte) {
	t.Helper()
	const block, size = 4096, 40*4096 + 512
	p := Patch{Path: filepath.Join(dir, "patch"), Image: filepath.Join(dir, "image"), Size: size}
	old := bytes.Repeat([]byte("o"), size)
	want = slices.Clone(old)

	file, err := os.Create(p.Path)
	if err != nil {
		t.Fatal(err)
	}
	for at := int64(0); at < size; at += block {
		part := want[at:min(at+block, size)]
		switch random.IntN(4) {
		case 0:
			clear(part)
			p.Ranges = p.Ranges.Append(at, at+int64(len(part)))
		case 1, 2:
			copy(part, bytes.Repeat([]byte{byte(1 + at/block)}, block))
			p.Ranges = p.Ranges.Append(at, at+int64(len(part)))
			_, failed := file.WriteAt(part, at)
			err = errors.Join(err, failed)
		}
	}

	err = errors.Join(err, file.Truncate(size), file.Close(), os.WriteFile(p.Image, old, 0o600))
	if err != nil {
		t.Fatal(err)
	}
	return p, want
}

func TestPatchIsRepeatedAfterAPowerCutAtEveryChange(t *testing.T) {
	seed := seedtest.Seed()
	for crashAt, isComplete := 1, false; !isComplete; crashAt++ {
		dir := t.TempDir()
		p, want := newPatch(t, dir, rand.New(rand.NewPCG(seed, 0)))
		drive := durabletest.New(t, dir, crashAt, true)
		err := p.Apply(drive.FileSystem())
		isComplete = err == nil
		if !isComplete && !errors.Is(err, durabletest.ErrCrashed) {
			t.Fatal(err)
		}

		for loss := range uint64(3) {
			after := filepath.Join(t.TempDir(), "after")
			drive.WriteCrashState(t, loss, after)
			p.Path, p.Image = filepath.Join(after, "patch"), filepath.Join(after, "image")
			if !isComplete {
				err = p.Apply(durable.FileSystem{})
			}

			got, readErr := os.ReadFile(p.Image)
			if err != nil || !bytes.Equal(got, want) {
				t.Fatalf("cut at change %d, loss %d: the image differs: %v", crashAt, loss, errors.Join(err, readErr))
			}
		}
	}
}

func TestPatchFreesZeroesUnlessPreallocated(t *testing.T) {
	for _, isPreallocated := range []bool{false, true} {
		p, _ := newPatch(t, t.TempDir(), seedtest.NewRand())
		p.Ranges, p.Preallocate = sparse.Ranges{sparse.Between(0, p.Size)}, isPreallocated
		err := errors.Join(os.Truncate(p.Path, 0), os.Truncate(p.Path, p.Size), p.Apply(durable.FileSystem{}))
		if err != nil {
			t.Fatal(err)
		}

		allocated, err := AllocatedBytes(p.Image)
		if err != nil || (allocated >= p.Size) != isPreallocated {
			t.Errorf("preallocated %t: %d of %d bytes are allocated: %v", isPreallocated, allocated, p.Size, err)
		}
	}
}

func TestPatchThatIsCutShortChangesNothing(t *testing.T) {
	p, _ := newPatch(t, t.TempDir(), seedtest.NewRand())
	err := errors.Join(os.Truncate(p.Path, p.Size/2), p.Apply(durable.FileSystem{}))

	got, _ := os.ReadFile(p.Image)
	if !errors.Is(err, ErrDamaged) || bytes.Count(got, []byte("o")) != int(p.Size) {
		t.Errorf("the image has changed, or the error is %v", err)
	}
}

func TestImageWithASecondNameIsNotPatched(t *testing.T) {
	p, _ := newPatch(t, t.TempDir(), seedtest.NewRand())
	if !CanPatch(p.Image, p.Size) || CanPatch(p.Image, p.Size+512) {
		t.Error("the size does not decide")
	}

	err := os.Link(p.Image, p.Image+".kept")
	if err != nil || CanPatch(p.Image, p.Size) {
		t.Errorf("the other name would get the patch too: %v", err)
	}
}

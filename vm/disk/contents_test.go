package disk

import (
	"bytes"
	"crypto/rand"
	"errors"
	"io"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/store/needtest"
	"vmctl/store/sparse"
)

// fileWithData creates a sparse file with length random bytes at each offset.
func fileWithData(t *testing.T, path string, size int64, length int, offsets ...int64) *os.File {
	t.Helper()
	file, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { file.Close() })

	err = file.Truncate(size)
	data := make([]byte, length)
	for _, off := range offsets {
		_, _ = rand.Read(data) // it cannot fail
		_, failure := file.WriteAt(data, off)
		err = errors.Join(err, failure)
	}
	if err != nil {
		t.Fatal(err)
	}
	return file
}

func contentOf(t *testing.T, path string) []byte {
	t.Helper()
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return content
}

type countingReader struct {
	io.ReaderAt
	read atomic.Int64
}

func (c *countingReader) ReadAt(p []byte, off int64) (int, error) {
	c.read.Add(int64(len(p)))
	return c.ReaderAt.ReadAt(p, off)
}

func TestCopyReadsOnlyDataAndWritesNoZeroes(t *testing.T) {
	const size = 16 * mib
	dir := t.TempDir()
	source := fileWithData(t, filepath.Join(dir, "source"), size, mib+100, 0, 5*mib+7, size-mib-100)
	if _, err := source.WriteAt(make([]byte, 4*mib), 8*mib); err != nil {
		t.Fatal(err)
	}
	contents, err := FileContents(source, size)
	if err != nil {
		t.Fatal(err)
	}
	reader := &countingReader{ReaderAt: source}
	contents.reader, contents.File = reader, nil

	target := fileWithData(t, filepath.Join(dir, "target"), size, 0).Name()
	var reported atomic.Int64
	if err := contents.CopyTo(t.Context(), target, func(n int64) { reported.Add(n) }); err != nil {
		t.Fatal(err)
	}

	if !bytes.Equal(contentOf(t, target), contentOf(t, source.Name())) {
		t.Error("the copy differs")
	}
	if read := reader.read.Load(); read != contents.DataSize() || read > 8*mib || reported.Load() != read {
		t.Errorf("%d bytes were read and %d reported, of %d", read, reported.Load(), contents.DataSize())
	}
	if allocated, _ := AllocatedBytes(target); allocated > 4*mib {
		t.Errorf("the copy takes %d bytes", allocated)
	}
}

func TestCopyOfFileThatIsCutShortFails(t *testing.T) {
	dir := t.TempDir()
	source := fileWithData(t, filepath.Join(dir, "source"), 2*mib, 2*mib, 0)
	contents, err := FileContents(source, 2*mib)
	if err = errors.Join(err, source.Truncate(mib)); err != nil {
		t.Fatal(err)
	}
	contents.File = nil

	err = contents.CopyTo(t.Context(), fileWithData(t, filepath.Join(dir, "target"), 2*mib, 0).Name(), func(int64) {})
	if !errors.Is(err, io.ErrUnexpectedEOF) {
		t.Errorf("got %v", err)
	}
}

func TestContentsArePaddedToTheSizeOfTheDisk(t *testing.T) {
	source := fileWithData(t, filepath.Join(t.TempDir(), "source"), 500, 500, 0)
	contents, err := FileContents(source, 512)
	if err != nil {
		t.Fatal(err)
	}

	buffer := bytes.Repeat([]byte{1}, 600)
	n, err := contents.ReadAt(buffer, 0)
	want := append(contentOf(t, source.Name()), make([]byte, 12)...)
	if !bytes.Equal(buffer[:n], want) || !errors.Is(err, io.EOF) {
		t.Errorf("read %d bytes: %v", n, err)
	}
}

func TestRawImageWithAWriterIsNotCopied(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	dir := t.TempDir()
	source := fileWithData(t, filepath.Join(dir, "image"), mib, 0)
	image, err := InspectImage(t.Context(), QEMUImg{}, source.Name())
	lockOfQEMU := unix.Flock_t{Type: unix.F_RDLCK, Start: 101, Len: 1}
	if err = errors.Join(err, unix.FcntlFlock(source.Fd(), unix.F_OFD_SETLK, &lockOfQEMU)); err != nil {
		t.Fatal(err)
	}

	target := filepath.Join(dir, "disk")
	err = image.CopyTo(t.Context(), QEMUImg{}, CreateOptions{Path: target, Format: "raw"})
	if !errors.Is(err, errInUse) || !IsMissing(target) {
		t.Errorf("got %v", err)
	}
}

func TestOwedBytes(t *testing.T) {
	type extents = []sparse.Range
	all, half := sparse.Between(100, 200), sparse.Between(150, 200)
	for name, test := range map[string]struct {
		disks, images extents
		want          int64
	}{
		"a guest and its clone":               {extents{all, all}, nil, 100},
		"three clones":                        {extents{all, all, all, all}, nil, 300},
		"a clone that has overwritten a half": {extents{all, half, all}, nil, 150},
		"two disks from an image":             {extents{all, all}, extents{all}, 200},
		"a disk and an unknown file":          {extents{all}, nil, 100},
		"an image that only others share":     {extents{all, all}, extents{sparse.Between(0, 100)}, 100},
	} {
		if got := owedBytes(test.disks, test.images); got != test.want {
			t.Errorf("%s: got %d, want %d", name, got, test.want)
		}
	}
}

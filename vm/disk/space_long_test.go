//go:build long

package disk

import (
	"errors"
	"os/signal"
	"path/filepath"
	"syscall"
	"testing"
)

// TestExceedsMaxFileSize checks that a disk larger than the maximum file size fails with
// ErrTooLarge and leaves no file. RLIMIT_FSIZE stands in for the file system's limit, because the
// kernel returns the same error for both.
func TestExceedsMaxFileSize(t *testing.T) {
	const tib = 1 << 40
	var before syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_FSIZE, &before); err != nil {
		t.Fatal(err)
	}
	signal.Ignore(syscall.SIGXFSZ)
	defer signal.Reset(syscall.SIGXFSZ)
	if err := syscall.Setrlimit(syscall.RLIMIT_FSIZE, &syscall.Rlimit{Cur: tib, Max: before.Max}); err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := syscall.Setrlimit(syscall.RLIMIT_FSIZE, &before); err != nil {
			t.Error(err)
		}
	}()
	dir, source := t.TempDir(), filepath.Join(t.TempDir(), "image")
	writeSizedFile(t, source, []byte("x"), mib)
	for what, request := range map[string]CreateOptions{
		"an empty one":         {Format: "raw", Size: 2 * tib},
		"one with its space":   {Format: "raw", Size: 2 * tib, Preallocate: true},
		"one from an image":    {Format: "raw", Size: 2 * tib, Image: source, ImageFormat: "raw"},
		"qcow2 with its space": {Format: "qcow2", Size: 2 * tib, Preallocate: true},
	} {
		request.Path = filepath.Join(dir, "disk")
		if err := (QEMUImg{}).Create(t.Context(), request); !errors.Is(err, ErrTooLarge) {
			t.Errorf("%s: %v", what, err)
		}
		assertOnlyFiles(t, dir)
	}
	writeSizedFile(t, filepath.Join(dir, "disk"), []byte("x"), mib)
	if err := (QEMUImg{}).Grow(t.Context(), filepath.Join(dir, "disk"), "raw", 2*tib, false); !errors.Is(err, ErrTooLarge) {
		t.Errorf("Grow: got %v, want ErrTooLarge", err)
	}
	for size, want := range map[int64]error{tib: nil, 2 * tib: ErrTooLarge} { // the check made before QEMU grows a disk
		if err := CheckMaxFileSize(filepath.Join(dir, "disk"), size); !errors.Is(err, want) {
			t.Errorf("size %d: %v, want %v", size, err, want)
		}
	}
	assertOnlyFiles(t, dir, "disk")
}

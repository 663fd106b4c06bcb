package disk

import (
	"bytes"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

// TestUnpackStopsAtReserve checks that a small download that decompresses to more than fits fails
// and leaves no files.
func TestUnpackStopsAtReserve(t *testing.T) {
	small := t.TempDir()
	if err := unix.Mount("none", small, "tmpfs", 0, "size=2m"); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = unix.Unmount(small, unix.MNT_DETACH) }()
	for _, program := range []string{"gzip", "xz"} {
		command := exec.CommandContext(t.Context(), program, "-1")
		command.Stdin = bytes.NewReader(bytes.Repeat([]byte{1}, 4<<20))
		compressed, err := command.Output()
		file := filepath.Join(small, downloadFileName)
		if err = errors.Join(err, os.WriteFile(file, compressed, 0o600)); err != nil {
			t.Fatal(err)
		}
		_, err = unpack(t.Context(), file, small, "image")
		if left, _ := os.ReadDir(small); !errors.Is(err, ErrFreeSpaceReserved) || len(left) > 0 {
			t.Errorf("%s: got %v, and the files %v", program, err, left)
		}
	}
}

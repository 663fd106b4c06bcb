package mountstest

import (
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"vmctl/store/needtest"
)

// XFS returns the root of a new file system that can share blocks, and has about 220 MiB free.
func XFS(t testing.TB) string {
	t.Helper()
	needtest.Root(t)
	needtest.Programs(t, "mkfs.xfs")

	drive, dir := filepath.Join(t.TempDir(), "drive"), t.TempDir()
	const script = `truncate -s 320M "$1" && mkfs.xfs -q -m reflink=1 "$1" && mount -o loop "$1" "$2"`
	out, err := exec.Command("sh", "-c", script, "sh", drive, dir).CombinedOutput()
	if err != nil {
		t.Fatalf("cannot mount an XFS: %v: %s", err, out)
	}
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
	return dir
}

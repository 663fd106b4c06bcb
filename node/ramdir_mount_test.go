package node

import (
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

// TestMountRAMDir checks that the tmpfs outlives an agent while it holds guest RAM, and is never
// mounted over existing files.
func TestMountRAMDir(t *testing.T) { checkMountRAMDir(t, t.TempDir()) }

// TestMountRAMDirWithSpace checks a path that the kernel escapes in the table of mounts.
func TestMountRAMDirWithSpace(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "guest ram")
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	checkMountRAMDir(t, dir)
}

func checkMountRAMDir(t *testing.T, dir string) {
	log := slog.New(slog.DiscardHandler)
	t.Cleanup(func() { _ = unix.Unmount(dir, unix.MNT_DETACH) })
	ram := filepath.Join(dir, "guest.ram")
	check := func(err error, want bool) {
		t.Helper()
		var here, parent unix.Stat_t
		if err != nil || unix.Stat(dir, &here) != nil || unix.Stat(filepath.Dir(dir), &parent) != nil || (here.Dev != parent.Dev) != want {
			t.Fatalf("a tmpfs should be mounted: %t; %v", want, err)
		}
	}
	check(os.WriteFile(ram, nil, 0o600), false)
	mountRAMDir(dir, log)
	check(os.Remove(ram), false)

	isMounted := inHostMountNamespace()
	unmount := mountRAMDir(dir, log)
	check(os.WriteFile(ram, nil, 0o600), isMounted)
	unmount()
	unmount = mountRAMDir(dir, log)
	check(os.Remove(ram), isMounted)
	unmount()
	check(nil, false)
}

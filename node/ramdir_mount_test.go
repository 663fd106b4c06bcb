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
func TestMountRAMDir(t *testing.T) {
	dir, log := t.TempDir(), slog.New(slog.DiscardHandler)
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

	mounts := inHostMountNamespace()
	unmount := mountRAMDir(dir, log)
	check(os.WriteFile(ram, nil, 0o600), mounts)
	unmount()
	unmount = mountRAMDir(dir, log)
	check(os.Remove(ram), mounts)
	unmount()
	check(nil, false)
}

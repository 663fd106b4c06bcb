package node

import (
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
)

// TestRAMDirMustBeTmpfs checks that a ram-dir outside a tmpfs is rejected even if it does not exist
// yet, and that the check creates nothing.
func TestRAMDirMustBeTmpfs(t *testing.T) {
	root, err := os.MkdirTemp("/dev/shm", "ram-")
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(root)
	link := filepath.Join(root, "link")
	if err := os.Symlink("/proc", link); err != nil {
		t.Fatal(err)
	}
	for dir, good := range map[string]bool{
		root: true, filepath.Join(root, "a/b/c"): true, "/proc": false, "/proc/vmctl/ram": false, link: false, filepath.Join(link, "x"): false,
	} {
		err := checkRAMDir(dir, slog.New(slog.DiscardHandler))
		if good != (err == nil) {
			t.Errorf("%s: %v", dir, err)
		}
		if err == nil {
			continue
		}
		if e := api.AsError(err); e.Code != api.Usage || !strings.Contains(e.Message, "tmpfs") || !strings.Contains(e.Message, dir) || e.Hint == "" {
			t.Errorf("%s: %+v", dir, e)
		}
	}
	if list, err := os.ReadDir(root); err != nil || len(list) != 1 {
		t.Errorf("%v, %v", list, err)
	}
}

// TestRAMDirInUse checks that a ram-dir outside a tmpfs is accepted if it already holds guest RAM,
// as earlier releases allowed.
func TestRAMDirInUse(t *testing.T) {
	dir, err := os.MkdirTemp("/var/tmp", "ram-") // unlike /tmp, not a tmpfs
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(dir)
	for _, used := range []bool{false, true} {
		if used {
			if err := os.WriteFile(filepath.Join(dir, "guest.ram"), nil, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if err := checkRAMDir(dir, slog.New(slog.DiscardHandler)); (err == nil) != used {
			t.Errorf("directory holds guest memory: %t, got %v", used, err)
		}
	}
}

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

// mayMount is false for a user who shares PID 1's namespace but has no privileges, as in a container.
func mayMount(t *testing.T) bool {
	dir := t.TempDir()
	err := unix.Mount("probe", dir, "tmpfs", 0, "")
	if err != nil {
		return false
	}

	err = unix.Unmount(dir, unix.MNT_DETACH)
	if err != nil {
		t.Fatal(err)
	}
	return true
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

	isMounted := inHostMountNamespace() && mayMount(t)
	unmount := mountRAMDir(dir, log)
	check(os.WriteFile(ram, nil, 0o600), isMounted)
	unmount()
	unmount = mountRAMDir(dir, log)
	check(os.Remove(ram), isMounted)
	unmount()
	check(nil, false)
}

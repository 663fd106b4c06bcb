package snapshots_test

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/store/needtest"
	"vmctl/vm/disk"
)

func TestRestoreInAFullPoolIsRefusedBeforeItSavesTheGuest(t *testing.T) {
	needtest.Root(t)
	const changed = 2 << 20
	pool := t.TempDir()
	needtest.Programs(t, "qemu-img")
	n := agenttest.New(t)
	n.InstallQEMUImg()
	n.Must(unix.Mount("pool", pool, "tmpfs", 0, "size=20m"))
	t.Cleanup(func() { _ = unix.Unmount(pool, unix.MNT_DETACH) })
	clitest.MustRun(n, "vmctl pool add small dir:"+pool+" --default")
	clitest.MustRun(n, "vmctl vm create web --memory 64M --disk 8M,format=raw")

	fill := func(value byte, size int) {
		image, err := os.OpenFile(viewOf(n, "web").Disks[0].Path, os.O_WRONLY, 0)
		n.Must(err)
		_, err = image.Write(bytes.Repeat([]byte{value}, size))
		n.Must(err)
		n.Must(image.Close())
	}
	fill(1, 8<<20)
	clitest.MustRun(n, "vmctl snapshot create web first")
	fill(2, changed)
	free, err := disk.FreeSpace(pool)
	n.Must(err)
	n.Must(os.WriteFile(filepath.Join(pool, "other"), make([]byte, free-changed*7/4), 0o600))

	restore := func(force bool) error {
		_, err := n.Client.RestoreSnapshot(t.Context(), "web", "first", api.RestoreOptions{Force: force}, agenttest.IgnoreProgress)
		return err
	}
	n.WantRefusal(restore(false), api.Unsafe, "reserved for running guests")
	n.WantRefusal(restore(true), api.Conflict, "Free some space there")
	if list := clitest.MustRun(n, "vmctl snapshot ls web"); strings.Contains(list, "before-restore") {
		t.Errorf("a snapshot is left:\n%s", list)
	}
}

func TestRestoreSaysToWhichSizeADiskShrinks(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	n := agenttest.New(t)
	n.InstallQEMUImg()
	image := filepath.Join(t.TempDir(), "image.raw")
	n.Must(os.WriteFile(image, bytes.Repeat([]byte{1}, 1<<20), 0o600))
	clitest.MustRun(n, "vmctl vm create web --memory 64M --disk format=raw,image="+image)
	clitest.MustRun(n, "vmctl snapshot create web first")
	clitest.MustRun(n, "vmctl vm disk resize web disk0 3M")

	work, err := n.Client.RestoreSnapshot(t.Context(), "web", "first", api.RestoreOptions{}, agenttest.IgnoreProgress)
	n.Must(err)
	if warnings := strings.Join(work.Warnings, "\n"); !strings.Contains(warnings, "size becomes 1MiB (now 3MiB)") {
		t.Errorf("the restore says %q", warnings)
	}
}

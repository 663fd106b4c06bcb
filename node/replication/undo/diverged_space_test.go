package undo

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"vmctl/store/durable"
	"vmctl/store/needtest"
)

func TestExpendableLogLeavesMoreRoom(t *testing.T) {
	needtest.Root(t)
	dir := t.TempDir()
	must(t, syscall.Mount("none", dir, "tmpfs", 0, "size=4m"))
	defer func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) }()
	must(t, os.WriteFile(filepath.Join(dir, "other"), make([]byte, 3900<<10), 0o600))

	for _, isExpendable := range []bool{false, true} {
		hasEnded := false
		d, _, _ := openRetaining(t, durable.FileSystem{}, DivergedBlockLogOptions{
			OnLogFailure: func(error) error { hasEnded = true; return nil },
			IsExpendable: func(int64) bool { return isExpendable },
		})
		d.retained.Path = dir
		d.retained.checked = -spaceCheckBytes

		_, err := d.WriteAt([]byte{1}, 0)
		must(t, err)
		if hasEnded != isExpendable {
			t.Errorf("the log is expendable: %t; it has ended: %t", isExpendable, hasEnded)
		}
	}
}

//go:build long

package vm

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/store/needtest"
	"vmctl/vm/qmp/qmptest"
)

// TestViewScratchHangs freezes the file system of the scratch file. The guest's writes, the removal of the view
// and the next view must all complete while it stays frozen.
func TestViewScratchHangs(t *testing.T) {
	needtest.Root(t)
	needtest.Programs(t, "mkfs.ext4", "fsfreeze")
	needtest.Files(t, "/dev/loop-control")
	run := func(program string, args ...string) {
		t.Helper()
		if out, err := exec.Command(program, args...).CombinedOutput(); err != nil {
			t.Fatalf("%s: %v: %s", program, err, out)
		}
	}

	image, frozen := filepath.Join(t.TempDir(), "image"), t.TempDir()
	must(t, os.WriteFile(image, nil, 0o600))
	run("mkfs.ext4", "-q", image, "32M")
	run("mount", "-o", "loop", image, frozen)
	defer run("umount", "-l", frozen)
	b := newDiskFixture(t)
	for range 32 {
		b.write()
	}

	views := PointInTimeViews{{Monitor: qmptest.RHELMonitor{Executor: b.qemu}, Name: "disk"}}
	server, err := b.startView(views, "x", frozen)
	must(t, err)
	run("fsfreeze", "--freeze", frozen)
	defer run("fsfreeze", "--unfreeze", frozen)

	b.overwriteAfterLoss(views)
	if err := server.Err(); err == nil || !strings.Contains(err.Error(), "a write took more than") {
		t.Errorf("the server has ended with %v", err)
	}
}

//go:build long

package sites

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/task"
	"vmctl/packaging/lab"
	"vmctl/vm/wait"
)

// editDisk writes a text into a stopped guest's image, as another program would.
func (w *world) editDisk(h *lab.Host, text string) {
	w.Helper()
	w.editDiskFile(w.awaitGuest(h, till, lab.GuestInState("stopped")).Disks[0], text)
}

func (w *world) editDiskFile(d api.DiskFile, text string) {
	w.Helper()
	pattern := filepath.Join(w.TempDir(), "pattern")
	w.must(os.WriteFile(pattern, fmt.Appendf(nil, "%-16s", text), 0o600))
	if out, err := exec.Command("qemu-io", "-f", string(d.Format), "-c", "write -s "+pattern+" 400k 4k", d.Path).CombinedOutput(); err != nil {
		w.Fatalf("%v: %s", err, out)
	}
}

func (w *world) checkSnapshot(name, text string) {
	w.Helper()
	w.run(w.A, "vm", "disk", "add", till, "--from", name)
	w.shell(w.A, till, "until [ -e /dev/vdb ]; do sleep 1; done")
	w.checkDisk(w.A, till, "/dev/vdb", text)
}

func TestFormerDisksAreEdited(t *testing.T) {
	w := newSmallWorld(t)
	w.createTill("none")
	w.enable()
	w.moveToHQ()
	w.write(w.hq, "at-hq")
	w.editDisk(w.A, "edited")
	w.run(w.A, "dr", "move", till, "--from", "hq", "--timeout", "1s")
	w.checkDisk(w.A, till, "/dev/vda", "at-hq")
	w.awaitGuest(w.A, till, isStreamed)
	w.checkSnapshot("replaced-3", "edited")
	w.checkNothingIsLeft(w.A)
}

func (w *world) checkNothingIsLeft(h *lab.Host) {
	w.Helper()
	if strings.Contains(w.run(h, "events"), "may have changed") {
		w.Error("a disk is left although its content has another copy")
	}
}

// TestHQKeepsItsGuestUntilTheFirstPoint ends hq's agent right after a move, so that it receives no point while its disk is edited.
func TestHQKeepsItsGuestUntilTheFirstPoint(t *testing.T) {
	w := newSmallWorld(t)
	w.replicateIdle(till)
	w.moveToHQ()
	w.run(w.hq, "vm", "start", till)
	w.must(os.Chtimes(w.awaitGuest(w.A, till, isStreamed).Disks[0].Path, time.Time{}, time.Now()))
	former := w.awaitGuest(w.hq, till, isStreamed).Disks[0]
	w.run(w.A, "dr", "move", till, "--from", "hq", "--timeout", "1s")
	w.must(w.hq.KillAgent())
	if out := w.run(w.A, "snapshot", "ls"); strings.Contains(out, "replaced") {
		t.Error("a snapshot keeps disks whose content has not changed")
	}
	w.editDiskFile(former, "edited")
	w.must(w.hq.StartAgent(t.Context()))
	w.awaitOutput("[]", w.hq, "--output", "json", "vm", "ls")
	if out := w.run(w.hq, "snapshot", "ls"); !strings.Contains(out, "replaced-3") {
		t.Error("hq has removed an edited disk")
	}
	w.checkNothingIsLeft(w.A)
	w.checkNothingIsLeft(w.hq)
}

// TestFormerDiskIsEditedDuringTheMove has a program that ignores QEMU's locks, and writes throughout a move.
func TestFormerDiskIsEditedDuringTheMove(t *testing.T) {
	w := newSmallWorld(t)
	w.run(w.A, "pool", "add", "fast", "dir:"+t.TempDir(), "--default")
	w.replicateIdle(till)
	w.moveToHQ()
	path := w.awaitGuest(w.A, till, lab.GuestInState("stopped")).Disks[0].Path
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND, 0)
	w.must(err)
	defer file.Close()
	stop := task.Start(t.Context(), func(ctx context.Context) {
		for wait.Sleep(ctx, 100*time.Millisecond) {
			_, _ = file.Write(make([]byte, 512)) // the check below fails if nothing is written
		}
	})
	defer stop()
	out := w.run(w.A, "--output", "json", "dr", "move", till, "--from", "hq", "--timeout", "1s")
	present := w.awaitGuest(w.A, till, isStreamed).Disks[0].Path
	if _, err := os.Stat(path); err != nil || present == path || !strings.Contains(out, "left "+path) {
		t.Errorf("the guest has %s, and the edited %s is gone or was not reported: %v", present, path, err)
	}
}

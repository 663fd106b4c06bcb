//go:build long

package sites

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/task"
	"vmctl/packaging/lab"
	"vmctl/vm/wait"
)

// editDisk writes a text into a stopped guest's image, as another program would.
func (w *world) editDisk(h *lab.Host, text string) {
	w.Helper()
	d := w.awaitGuest(h, till, lab.GuestInState("stopped")).Disks[0]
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
}

// TestHQKeepsItsGuestUntilTheFirstPoint has a disk so large that the shop streams it late, and takes no point meanwhile.
func TestHQKeepsItsGuestUntilTheFirstPoint(t *testing.T) {
	w := newSmallWorld(t)
	w.replicateIdle(till, "--disk", "257G")
	w.moveToHQ()
	w.run(w.hq, "vm", "start", till)
	w.must(os.Chtimes(w.awaitGuest(w.A, till, isStreamed).Disks[0].Path, time.Time{}, time.Now()))
	w.run(w.A, "dr", "move", till, "--from", "hq", "--timeout", "1s")
	if out := w.run(w.A, "snapshot", "ls"); strings.Contains(out, "replaced") {
		t.Error("a snapshot keeps disks whose content has not changed")
	}
	w.awaitProblem(w.hq, till, "streamed")
	w.editDisk(w.hq, "edited")
	w.awaitOutput("[]", w.hq, "--output", "json", "vm", "ls")
	if out := w.run(w.hq, "snapshot", "ls"); !strings.Contains(out, "replaced-3") {
		t.Error("hq has removed an edited disk")
	}
}

// replicateOnDevice gives a stopped guest a block device. Its host does not notice edit, as if a rescue system had written.
func (w *world) replicateOnDevice() (edit func()) {
	backing := filepath.Join(w.TempDir(), "backing")
	w.must(os.WriteFile(backing, make([]byte, 1<<20), 0o600))
	out, err := exec.Command("losetup", "--find", "--show", backing).Output()
	w.must(err)
	device := strings.TrimSpace(string(out))
	w.Cleanup(func() { _ = exec.Command("losetup", "--detach", device).Run() })
	w.replicateIdle(till, "--disk", "path="+device)
	return func() {
		w.must(os.WriteFile(backing, bytes.Repeat([]byte{1}, 1<<20), 0o600))
		w.must(exec.Command("blockdev", "--flushbufs", device).Run())
	}
}

func (w *world) checkEditIsKept() {
	w.Helper()
	if out := w.run(w.A, "snapshot", "ls"); !strings.Contains(out, "replaced-3") {
		w.Error("no snapshot keeps the edit")
	}
}

func TestFormerDeviceIsEdited(t *testing.T) {
	w := newSmallWorld(t)
	edit := w.replicateOnDevice()
	w.run(w.hq, "dr", "promote", till, "--confirm-site-off")
	w.awaitCopy(w.A, till)
	edit()
	w.run(w.A, "dr", "move", till, "--from", "hq", "--timeout", "1s")
	w.checkEditIsKept()
}

// TestRepeatedMoveReadsAgain holds the read of the first move until the second has begun.
func TestRepeatedMoveReadsAgain(t *testing.T) {
	w := newSmallWorld(t)
	w.replicateOnDevice()
	w.moveToHQ()
	move := []string{"dr", "move", till, "--from", "hq"}
	interrupt := task.Start(t.Context(), func(ctx context.Context) { _, _ = w.A.RunVmctl(ctx, move...) })
	release := w.holdNextRead(t.Context())
	interrupt()
	defer task.Start(t.Context(), func(ctx context.Context) { wait.Sleep(ctx, 8*time.Second); release() })()
	w.run(w.A, move...)
	if reads := strings.Count(w.run(w.A, "events"), "replaced-3 of till taken"); reads != 2 {
		t.Errorf("the former disks were read %d times", reads)
	}
}

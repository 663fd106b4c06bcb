//go:build long

package vm

import (
	"errors"
	"fmt"
	"path/filepath"
	"testing"

	"vmctl/vm/disk"
)

// TestViewInterruptedAnywhere kills the agent after each command in turn. The next agent must be
// able to remove the partial view, and the disk must have all writes.
func TestViewInterruptedAnywhere(t *testing.T) {
	b := newDiskFixture(t)
	for commands := 0; ; commands++ {
		b.write()
		views := PointInTimeViews{{Monitor: &dyingMonitor{b.qemu, commands}, Name: "disk"}}
		err := views.CreateScratchNodes(t.Context(), disk.QEMUImg{}, b.scratch())
		if err == nil {
			err = views.ActivateAtomically(t.Context(), "x")
		}
		b.write()
		if err == nil {
			_, err = views.ExportOverNBD(t.Context(), 0, filepath.Join(b.dir, "nbd"), "x")
		}
		if err == nil {
			err = views.RemoveAll(t.Context())
		}
		if err != nil && !errors.Is(err, errDead) {
			t.Fatalf("after %d commands: %v", commands, err)
		}
		leftover := PointInTimeViews{{Monitor: b.qemu}}
		if err := errors.Join(leftover.RemoveAll(t.Context()), leftover.DropBitmaps(t.Context(), func(string) bool { return true })); err != nil {
			t.Fatalf("interrupted after %d commands: %v", commands, err)
		}
		b.checkDisk(fmt.Sprintf("cut after %d commands", commands))
		if err == nil {
			if commands < 10 {
				t.Errorf("the view completed after only %d commands", commands)
			}
			return
		}
	}
}

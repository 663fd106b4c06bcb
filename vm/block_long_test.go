//go:build long

package vm

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"vmctl/vm/qmp"
)

// TestRelocationInterruptedAnywhere kills the agent after each command of a relocation in turn. The
// next agent must end up with the disk in the recorded file and no other file open.
func TestRelocationInterruptedAnywhere(t *testing.T) {
	b := newDiskFixture(t)
	stayed := map[bool]int{}
	for commands := 0; ; commands++ {
		b.write()
		from, to := b.record, filepath.Join(b.dir, fmt.Sprintf("%d.raw", commands))
		b.createImage(to, "raw")
		_, err := b.relocate(BlockDevice{Monitor: &dyingMonitor{b.qemu, commands}, ThrottleID: testThrottleID}, to, "raw")
		if err != nil && !errors.Is(err, qmp.ErrClosed) {
			t.Fatalf("after %d commands: %v", commands, err)
		}
		successor := BlockDevice{Monitor: b.qemu, ThrottleID: testThrottleID}
		if current, _, err := successor.CommitOrAbortRelocation(t.Context(), b.record); err != nil || current != b.record {
			t.Fatalf("interrupted after %d commands: the disk is in %s, want %s: %v", commands, current, b.record, err)
		}
		b.write()
		b.checkDisk(fmt.Sprintf("cut after %d commands", commands))
		stayed[b.record == from]++
		for _, path := range []string{from, to} {
			if path != b.record {
				if err := os.Remove(path); err != nil {
					t.Fatal(err)
				}
			}
		}
		if err == nil {
			break
		}
	}
	t.Logf("the relocation was aborted %d times and committed %d times", stayed[true], stayed[false])
	if stayed[true] < 10 || stayed[false] < 5 {
		t.Error("too few interruptions on either side of the commit point")
	}
}

// TestViewInterruptedAnywhere kills the agent after each command in turn. The next agent must be
// able to remove the partial view, and the disk must have all writes.
func TestViewInterruptedAnywhere(t *testing.T) {
	b := newDiskFixture(t)
	for commands := 0; ; commands++ {
		b.write()
		views := PointInTimeViews{{Monitor: &dyingMonitor{b.qemu, commands}, Name: "disk"}}
		_, err := b.startView(views, "x", b.scratch())
		b.write()
		if err == nil {
			_, err = views.ExportOverNBD(t.Context(), 0, filepath.Join(b.dir, "nbd"), "x")
		}
		if err == nil {
			err = views.RemoveAll(t.Context())
		}
		if err != nil && !errors.Is(err, qmp.ErrClosed) {
			t.Fatalf("after %d commands: %v", commands, err)
		}
		leftover := PointInTimeViews{{Monitor: b.qemu}}
		if err := errors.Join(leftover.RemoveAll(t.Context()), leftover.DropBitmaps(t.Context(), func(string) bool { return true })); err != nil {
			t.Fatalf("interrupted after %d commands: %v", commands, err)
		}
		b.checkDisk(fmt.Sprintf("cut after %d commands", commands))
		b.checkNoView(fmt.Sprintf("cut after %d commands", commands))
		if err == nil {
			if commands < 10 {
				t.Errorf("the view completed after only %d commands", commands)
			}
			return
		}
	}
}

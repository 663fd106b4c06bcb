package vm

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// TestDiscardsWaitForViewsAndRelocations changes an image without QEMU, which must not happen while QEMU
// has to see each change.
func TestDiscardsWaitForViewsAndRelocations(t *testing.T) {
	b, ctx := newDiskFixture(t), t.Context()
	d := BlockDevice{Monitor: b.qemu, Name: "disk"}
	discarder := NewImageDiscarder(b.qemu.PID, []BlockDevice{d})
	defer discarder.Close()
	d.images = discarder.discardableImages
	expect := func(when string, wantFreed bool, steps ...error) {
		t.Helper()
		b.qemu.RunQEMUIO(t, "write -P 9 0 64k")
		announced := false
		err := discarder.Discard(0, 0, 64<<10, func(int64, int64) error { announced = true; return nil })
		content, readErr := os.ReadFile(b.record)
		if err := errors.Join(append(steps, err, readErr)...); err != nil {
			t.Fatalf("%s: %v", when, err)
		}
		if freed := !bytes.Contains(content, bytes.Repeat([]byte{9}, 64<<10)); freed != wantFreed || announced != wantFreed {
			t.Errorf("%s: the range was freed: %v, and announced: %v", when, freed, announced)
		}
	}
	expect("before Open", false)
	expect("after Open", true, discarder.Open(ctx))
	views := PointInTimeViews{d}
	expect("with a view", false, views.CreateScratchNodes(ctx, disk.QEMUImg{}, t.TempDir()), views.ActivateAtomically(ctx, "x"))
	successor := NewImageDiscarder(b.qemu.PID, []BlockDevice{d})
	if err := successor.Open(ctx); err != nil || len(successor.files) != 0 {
		t.Errorf("the next agent opens an image that has a view (%v)", err)
	}
	expect("after the view", true, views.RemoveAll(ctx))
	for _, format := range []string{specs.FormatRaw, "qcow2"} {
		to := filepath.Join(b.dir, "next."+format)
		b.createImage(to, format)
		expect("during a relocation to "+format, false, d.StartRelocation(ctx, to, format, func(int64, int64) {}))
		b.record = to
		finishErr := d.FinishRelocationCopy(ctx)
		_, _, err := d.CommitOrAbortRelocation(ctx, to)
		expect("after a relocation to "+format, format == specs.FormatRaw, finishErr, err)
	}
}

package vm

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"vmctl/vm/disk"
)

// relocate relocates the disk as the agent does, updating the record before the pivot.
func (b *diskFixture) relocate(d BlockDevice, to, format string) (reported int64, err error) {
	err = d.StartRelocation(b.t.Context(), to, format, func(done, _ int64) { reported = done })
	if err == nil {
		err = d.FinishRelocationCopy(b.t.Context())
	}
	if err == nil {
		b.record = to
		_, _, err = d.CommitOrAbortRelocation(b.t.Context(), to)
	}
	return reported, err
}

// TestRelocate relocates a mirrored disk between files and formats. The disk must stay sparse,
// later writes must reach only the new file and the mirror target, and the export must serve the
// new file.
func TestRelocate(t *testing.T) {
	b := newDiskFixture(t)
	peer := filepath.Join(b.dir, "peer.raw")
	b.createImage(peer, "raw")
	for _, c := range []struct {
		command string
		args    qmpObject
	}{
		{"blockdev-add", qmpObject{"driver": "file", "node-name": "p", "filename": peer}},
		{"blockdev-mirror", qmpObject{"job-id": "m0", "device": "top0", "target": "p", "sync": "none", "copy-mode": "write-blocking"}},
		{"nbd-server-start", qmpObject{"addr": qmpObject{"type": "unix", "data": qmpObject{"path": filepath.Join(b.dir, "nbd")}}}},
		{"block-export-add", qmpObject{"type": "nbd", "id": "ex-d0", "node-name": "d0", "name": "disk", "writable": false}},
	} {
		if err := b.qemu.Execute(t.Context(), c.command, c.args, nil); err != nil {
			t.Fatal(err)
		}
	}
	d := BlockDevice{Monitor: b.qemu, Name: "disk", ThrottleID: testThrottleID}
	for n, format := range []string{"qcow2", "raw", "raw", "qcow2"} {
		b.write()
		from, to := b.record, filepath.Join(b.dir, fmt.Sprintf("%d, \"x\".%s", n, format))
		b.createImage(to, format)
		if reported, err := b.relocate(d, to, format); err != nil || reported != testDiskSize {
			t.Fatalf("%s: %v; progress reported %d bytes", to, err, reported)
		}
		b.write()
		b.checkDisk(to)
		b.qemu.RunQEMUIO(t, "flush") // without a flush, other programs cannot see the write in a qcow2 image
		var stat syscall.Stat_t
		if err := syscall.Stat(to, &stat); err != nil || stat.Blocks*512 > 4<<20 {
			t.Errorf("%s occupies %d bytes: %v", to, stat.Blocks*512, err)
		}
		if out, err := exec.Command("qemu-img", "compare", "-U", from, to).CombinedOutput(); err == nil {
			t.Errorf("the old file received writes after the relocation: %s", out)
		}
		exportCopy := filepath.Join(b.dir, "shown.raw")
		export := "nbd+unix:///disk?socket=" + filepath.Join(b.dir, "nbd")
		if out, err := exec.Command("qemu-img", "convert", "-O", "raw", export, exportCopy).CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, out)
		}
		exported, err := os.ReadFile(exportCopy)
		mirrored, failed := os.ReadFile(peer)
		if err != nil || failed != nil || !bytes.Equal(exported, mirrored) {
			t.Errorf("after the relocation to %s the mirror differs: %v, %v", to, err, failed)
		}
	}
}

// TestRelocateByCopy checks that writes before, during and after the copy of a raw file all reach
// the new image, and that a failed copy leaves no dirty bitmap behind.
func TestRelocateByCopy(t *testing.T) {
	b := newDiskFixture(t)
	d := BlockDevice{Monitor: b.qemu, ThrottleID: testThrottleID}
	failure := errors.New("the copy failed")
	if err := d.StartRelocationByCopy(t.Context(), filepath.Join(b.dir, "none"), "raw", func() (int64, error) { return 0, failure }); !errors.Is(err, failure) {
		t.Fatalf("a failed copy returned %v", err)
	}
	if _, _, err := d.CommitOrAbortRelocation(t.Context(), b.record); err != nil {
		t.Fatal(err)
	}
	b.checkDisk("after a failed copy")
	for _, format := range []string{"raw", "qcow2"} {
		b.write()
		to := filepath.Join(b.dir, "to."+format)
		err := d.StartRelocationByCopy(t.Context(), to, format, func() (int64, error) {
			b.write()
			defer b.write() // the copy misses this write
			options := disk.CreateOptions{Path: to, Format: format, Image: b.record, ImageFormat: "raw", AllowImageWriters: true, WriteThrough: true}
			return testDiskSize, disk.QEMUImg{}.Create(t.Context(), options)
		})
		b.write()
		if err := errors.Join(err, d.FinishRelocationCopy(t.Context())); err != nil {
			t.Fatal(err)
		}
		b.record = to
		if _, _, err := d.CommitOrAbortRelocation(t.Context(), to); err != nil {
			t.Fatal(err)
		}
		b.checkDisk(to)
	}
}

// TestRunningGuestKeepsItsFile checks that a running guest is not switched to the recorded file,
// because it may have written since the copy.
func TestRunningGuestKeepsItsFile(t *testing.T) {
	b := newDiskFixture(t)
	b.write()
	to := filepath.Join(b.dir, "to.raw")
	b.createImage(to, "raw")
	d := BlockDevice{Monitor: b.qemu, ThrottleID: testThrottleID}
	startErr := d.StartRelocation(t.Context(), to, "raw", func(int64, int64) {})
	if err := errors.Join(startErr, d.FinishRelocationCopy(t.Context()), d.throttleWrites(t.Context(), minWriteRate)); err != nil {
		t.Fatal(err)
	}
	if err := b.qemu.Execute(t.Context(), "cont", nil, nil); err != nil {
		t.Fatal(err)
	}
	if current, format, err := d.CommitOrAbortRelocation(t.Context(), to); err != nil || current != b.record || format != "raw" {
		t.Fatalf("in %s, %s: %v", current, format, err)
	}
	for range minWriteRate * 4 {
		b.write()
	}
	b.checkDisk("after the guest resumed")
}

// TestWriteThrottleConverges simulates copy passes at 100 MiB/s against guests that keep dirtying
// new chunks. Every copy must converge, and a guest that writes little must not be throttled.
func TestWriteThrottleConverges(t *testing.T) {
	const bytesPerSecond = 100 << 20
	for what, c := range map[string]struct {
		writes int64 // per second, each to a different chunk
		slowed bool
	}{
		"idle": {0, false}, "writes a little": {200, false}, "as fast as the copy": {1600, true}, "much faster than that": {16000, true},
	} {
		p, left, rounds := writeThrottle(0), int64(0), 0
		for copied := int64(10 * bytesPerSecond); copied > maxFinalCopy && rounds < 50; rounds++ {
			took := time.Duration(float64(copied) / bytesPerSecond * float64(time.Second))
			rate := c.writes
			if p != 0 {
				rate = min(rate, int64(p))
			}
			left = int64(float64(rate*dirtyChunk) * took.Seconds())
			p = p.afterPass(copied, left, took)
			copied = left
		}
		if left > maxFinalCopy || rounds > 16 || (p != 0) != c.slowed {
			t.Errorf("%s: %d bytes remain after %d rounds, throttled to %d", what, left, rounds, p)
		}
	}
}

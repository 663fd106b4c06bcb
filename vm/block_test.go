package vm

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/vm/disk"
	"vmctl/vm/qmp/qmptest"
	"vmctl/vm/specs"
)

const testDiskSize = 64 << 20

const testThrottleID = "/machine/peripheral/vd0/virtio-backend"

// diskFixture is a QEMU with one disk, together with the agent's record of that disk.
type diskFixture struct {
	t      *testing.T
	dir    string
	qemu   qmptest.RealQEMU
	record string // the disk's file according to the record
	wrote  int
}

func newDiskFixture(t *testing.T) *diskFixture {
	dir := t.TempDir()
	b := &diskFixture{t: t, dir: dir, record: filepath.Join(dir, "first.raw")}
	b.createImage(b.record, "raw")
	b.qemu = qmptest.StartRealQEMU(t, dir, b.record)
	return b
}

func (b *diskFixture) createImage(path, format string) {
	b.t.Helper()
	if err := (disk.QEMUImg{}).Create(b.t.Context(), disk.CreateOptions{Path: path, Format: format, Size: testDiskSize}); err != nil {
		b.t.Fatal(err)
	}
}

// write makes the guest write a new pattern to the next of 32 offsets.
func (b *diskFixture) write() {
	b.t.Helper()
	b.wrote++
	b.qemu.RunQEMUIO(b.t, fmt.Sprintf("write -P %d %dM 64k", b.wrote%250+1, b.wrote%32))
}

// checkDisk verifies that QEMU uses the recorded file, that all writes can be read back, and that
// no other file is open.
func (b *diskFixture) checkDisk(what string) {
	b.t.Helper()
	for i := max(1, b.wrote-31); i <= b.wrote; i++ {
		b.qemu.RunQEMUIO(b.t, fmt.Sprintf("read -P %d %dM 64k", i%250+1, i%32))
	}
	nodes, err := queryBlockNodes(b.t.Context(), b.qemu)
	if err != nil {
		b.t.Fatal(err)
	}
	names := []string{}
	for name := range nodes {
		if strings.HasPrefix(name, "top") || strings.HasPrefix(name, "d") || strings.HasPrefix(name, "f") || strings.HasPrefix(name, "from") {
			names = append(names, name)
		}
	}
	now, sizes, err := queryDiskNodes(b.t.Context(), b.qemu, 0)
	if err != nil || len(names) != 3 || sizes[0] != testDiskSize || len(nodes[now[0].Format].Bitmaps) > 0 ||
		nodes[now[0].File].File != b.record || nodes["top0"].path() != b.record {
		b.t.Fatalf("%s: %v: QEMU has nodes %v and a disk of %d bytes in %s, want %s", what, err, names, sizes[0], nodes[now[0].File].File, b.record)
	}
}

// TestMirrorStopsDuringNBDHandshake stops the mirrors while a snapshot's reader is connecting to
// QEMU's NBD server. QEMU must not hang, and only the snapshot's export may remain.
func TestMirrorStopsDuringNBDHandshake(t *testing.T) {
	b := newDiskFixture(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	d, socket := BlockDevice{Monitor: b.qemu}, filepath.Join(b.dir, "nbd")
	if err := d.ensureNBDServer(ctx, socket); err != nil {
		t.Fatal(err)
	}
	for _, id := range []string{diskExportID(0), d.viewExports().Live} {
		if err := d.execute(ctx, "block-export-add", qmpObject{"type": "nbd", "id": id, "node-name": "d0", "name": id}); err != nil {
			t.Fatal(err)
		}
	}
	reader, err := net.Dial("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	defer reader.Close()
	const greetingSize = 18
	if _, err := io.ReadFull(reader, make([]byte, greetingSize)); err != nil {
		t.Fatal(err)
	}
	mirror := DiskMirror{Monitor: b.qemu, Disks: []string{"disk"}, DiskSlotNumbers: []int{0}, NBDSocket: socket}
	if err := mirror.Stop(ctx); err != nil {
		t.Fatal(err)
	}
	var exports []struct{ ID string }
	if err := b.qemu.Execute(ctx, "query-block-exports", qmpObject{}, &exports); err != nil || len(exports) != 1 || exports[0].ID != d.viewExports().Live {
		t.Errorf("the exports are %v (%v), want only the snapshot's", exports, err)
	}
}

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
	_, err := b.startView(views, "x", t.TempDir())
	expect("with a view", false, err)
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

func TestBlockedFileIO(t *testing.T) {
	sample := func(call int, state string, wakeUps, writes int) (string, bool) {
		identity, fd, ok := blockedFileIO(func(name string) string {
			return map[string]string{
				"syscall": fmt.Sprintf("%d 0x1a 0x1277 0x1000 0x0 0x0 0x0 0x7ffd 0x7f12\n", call),
				"status":  fmt.Sprintf("Name:\tworker\nState:\t%s\nvoluntary_ctxt_switches:\t%d\n", state, wakeUps),
				"io":      fmt.Sprintf("rchar: 1\nsyscr: 7\nsyscw: %d\n", writes),
			}[name]
		})
		return identity, ok && fd == 26
	}
	for name, c := range map[string]struct {
		call            int
		state           string
		wakeUps, writes int // the counters of the second sample; the first has 1 and 1
		stalled         bool
	}{
		"a hung flush":                       {unix.SYS_FDATASYNC, "D (disk sleep)", 1, 1, true},
		"a hung discard on a device":         {unix.SYS_IOCTL, "D (disk sleep)", 1, 1, true},
		"a slow flush":                       {unix.SYS_FDATASYNC, "D (disk sleep)", 2, 1, false},
		"a write throttled by a dead disk":   {unix.SYS_PWRITE64, "D (disk sleep)", 9, 1, true},
		"repeated writes to the same sector": {unix.SYS_PWRITE64, "D (disk sleep)", 9, 2, false},
		"a read from a dead FUSE server":     {unix.SYS_PREADV, "S (sleeping)", 1, 1, true},
		"a frozen guest":                     {unix.SYS_PWRITE64, "T (stopped)", 1, 1, false},
		"an idle thread":                     {unix.SYS_FUTEX, "S (sleeping)", 1, 1, false},
	} {
		first, _ := sample(c.call, c.state, 1, 1)
		if second, blocked := sample(c.call, c.state, c.wakeUps, c.writes); (blocked && first == second) != c.stalled {
			t.Errorf("%s: blocked %t, %q and then %q", name, blocked, first, second)
		}
	}
}

func TestParseDiskError(t *testing.T) {
	for event, want := range map[string]bool{
		`{"device":"","operation":"write","nospace":false,"reason":"Input/output error"}`:       true,
		`{"device":"","operation":"write","nospace":false,"reason":"Read-only file system"}`:    true,
		`{"device":"","operation":"write","nospace":true,"reason":"No space left on device"}`:   false,
		`{"device":"","operation":"write","nospace":false,"reason":"Disk quota exceeded"}`:      false,
		`{"device":"medium0","operation":"read","nospace":false,"reason":"Input/output error"}`: false,
	} {
		if _, failed := parseDiskError(json.RawMessage(event)); failed != want {
			t.Errorf("%s: a failed disk: %t", event, failed)
		}
	}
}

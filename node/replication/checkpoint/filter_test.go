package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"

	"vmctl/vm"
	"vmctl/vm/nbd"
	"vmctl/vm/qmp/qmptest"
)

// intentRecorder is the NBD target of a copy-before-write filter. It records the offset, in MiB, of
// each write that QEMU announces.
type intentRecorder struct {
	t     *testing.T
	image string

	mu      sync.Mutex
	offsets []int64
}

func (*intentRecorder) Size() int64                       { return trackedSize }
func (*intentRecorder) ReadAt([]byte, int64) (int, error) { return 0, nbd.ErrNotSupported }
func (*intentRecorder) Flush() error                      { return nil }

func (i *intentRecorder) WriteAt(p []byte, off int64) (int, error) {
	return len(p), i.Discard(off, int64(len(p)), true)
}

func (i *intentRecorder) Discard(off, _ int64, _ bool) error {
	image, err := os.ReadFile(i.image)
	if err != nil || image[off] == newData {
		i.t.Errorf("QEMU wrote at %d before notifying the filter target (%v)", off, err)
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	i.offsets = append(i.offsets, off>>20)
	return nil
}

func (i *intentRecorder) expect(megabytes ...int64) {
	i.t.Helper()
	i.mu.Lock()
	defer i.mu.Unlock()
	if !slices.Equal(i.offsets, megabytes) {
		i.t.Fatalf("QEMU notified the filter target of megabytes %v, want %v", i.offsets, megabytes)
	}
	i.offsets = nil
}

const (
	trackedSize      = 64 << 20
	oldData, newData = 1, 2
)

// trackedDisk is a QEMU with one disk, whose block nodes are laid out as in the previous release.
type trackedDisk struct {
	t          *testing.T
	dir, image string
	qemu       qmptest.RealQEMU
}

func newTrackedDisk(t *testing.T) *trackedDisk {
	b := &trackedDisk{t: t, dir: t.TempDir()}
	b.image = filepath.Join(b.dir, "disk.raw")
	must(t, errors.Join(os.WriteFile(b.image, nil, 0o600), os.Truncate(b.image, trackedSize)))
	b.qemu = qmptest.StartRealQEMU(t, b.dir, b.image)
	return b
}

func (b *trackedDisk) tracked() *vm.DiskWriteTracker {
	return &vm.DiskWriteTracker{
		Monitor: b.qemu, Disks: []vm.BlockDevice{{Monitor: b.qemu, Name: "disk"}},
		ActivityLogSocket: filepath.Join(b.dir, "intent"), NBDSocket: filepath.Join(b.dir, "nbd"),
	}
}

// filtered adds the block node that the copy-before-write filter needs, and serves the filter's NBD
// target.
func (b *trackedDisk) filtered() (*vm.DiskWriteTracker, *intentRecorder) {
	t, tracking, nodes := b.t, b.tracked(), vm.InitialBlockNodes(0)
	raw := func(name, child string) map[string]any {
		return map[string]any{"driver": "raw", "node-name": name, "file": child, "discard": "unmap"}
	}
	must(t, b.qemu.Execute(t.Context(), "blockdev-add", raw(nodes.BelowFilter, nodes.Format), nil))
	must(t, b.qemu.Execute(t.Context(), "blockdev-reopen", map[string]any{"options": []any{raw(nodes.Top, nodes.BelowFilter)}}, nil))
	listener, err := net.Listen("unix", tracking.ActivityLogSocket)
	must(t, err)
	target := &intentRecorder{t: t, image: b.image}
	ctx, cancel := context.WithCancel(context.Background())
	var serving sync.WaitGroup
	serving.Go(func() {
		_ = nbd.NewServer(map[string]nbd.Export{"disk": {Device: target}}, slog.New(slog.DiscardHandler)).Serve(ctx, listener)
	})
	t.Cleanup(func() { cancel(); serving.Wait() })
	return tracking, target
}

func (b *trackedDisk) writeAt(megabyte, pattern int) {
	b.t.Helper()
	b.qemu.RunQEMUIO(b.t, fmt.Sprintf("write -P %d %dM 64k", pattern, megabyte))
}

func (b *trackedDisk) nodeCount() int {
	b.t.Helper()
	var nodes []any
	must(b.t, b.qemu.Execute(b.t.Context(), "query-named-block-nodes", map[string]any{"flat": true}, &nodes))
	return len(nodes)
}

func TestFilterAnnouncesEachKindOfWrite(t *testing.T) {
	b := newTrackedDisk(t)
	tracking, target := b.filtered()
	for megabyte := range 3 {
		b.writeAt(megabyte, oldData)
	}
	_, err := tracking.InstallActivityLogFilters(t.Context())
	must(t, err)
	b.writeAt(0, newData)
	b.qemu.RunQEMUIO(t, "write -z 1M 64k")
	b.qemu.RunQEMUIO(t, "discard 2M 64k")
	b.writeAt(9, newData) // writes into a hole of the image
	b.qemu.RunQEMUIO(t, "read 20M 64k")
	target.expect(0, 1, 2, 9)
}

func TestUnlockLastsUntilTheNextFilter(t *testing.T) {
	b := newTrackedDisk(t)
	tracking, target := b.filtered()
	unfiltered := b.nodeCount()
	exports, err := tracking.InstallActivityLogFilters(t.Context())
	must(t, err)
	filtered := b.nodeCount()
	b.writeAt(6, oldData)
	target.expect(6)

	client, err := nbd.Dial(t.Context(), tracking.NBDSocket, exports[0])
	must(t, err)
	must(t, errors.Join(client.Trim(4<<20, 4<<20), client.Close()))
	b.qemu.RunQEMUIO(t, fmt.Sprintf("read -P %d 6M 64k", oldData)) // the trim did not reach the disk
	b.writeAt(4, oldData)
	b.writeAt(8, oldData)
	target.expect(8)

	_, err = tracking.InstallActivityLogFilters(t.Context())
	must(t, err)
	b.writeAt(4, newData)
	target.expect(4)
	if now := b.nodeCount(); now != filtered {
		t.Errorf("QEMU has %d nodes after the second filter, and had %d after the first", now, filtered)
	}

	must(t, tracking.RemoveActivityLogFilters(t.Context()))
	b.writeAt(12, newData)
	target.expect()
	if now := b.nodeCount(); now != unfiltered {
		t.Errorf("QEMU has %d nodes after the removal, and had %d before the first filter", now, unfiltered)
	}
}

func TestFailedFilterLeaksNoNodes(t *testing.T) {
	b := newTrackedDisk(t)
	tracking, _ := b.filtered()
	before := b.nodeCount()
	tracking.Disks = append(tracking.Disks, vm.BlockDevice{Monitor: b.qemu, Name: "missing", SlotNumber: 1})
	if _, err := tracking.InstallActivityLogFilters(t.Context()); err == nil || b.nodeCount() != before {
		t.Errorf("QEMU has %d nodes, and had %d: %v", b.nodeCount(), before, err)
	}
}

func TestGuestFromPreviousReleaseGetsNoFilter(t *testing.T) {
	if _, err := newTrackedDisk(t).tracked().InstallActivityLogFilters(t.Context()); !errors.Is(err, vm.ErrNoActivityLogFilter) {
		t.Fatal(err)
	}
}

func TestBitmapsHaveWritesUntilTheyAreDropped(t *testing.T) {
	b := newTrackedDisk(t)
	tracking := b.tracked()
	expect := func(want string) {
		t.Helper()
		got := "no bitmap"
		must(t, tracking.ReadBitmaps(t.Context(), "test", func(_, export string) error {
			if got = "written:"; export == "" {
				return nil
			}
			client, err := nbd.DialWithDirtyBitmap(t.Context(), tracking.NBDSocket, export, export)
			if err != nil {
				return err
			}
			defer client.Close()
			extents, err := client.BlockStatus(0, trackedSize)
			var at int64
			for _, e := range extents {
				if !e.Zero {
					got += fmt.Sprintf(" %dM+%dk", at>>20, e.Length>>10)
				}
				at += e.Length
			}
			return err
		}))
		if got != want {
			t.Fatalf("got %q, want %q", got, want)
		}
	}
	b.writeAt(1, oldData)
	expect("no bitmap")
	_, err := tracking.RotateBitmaps(t.Context())
	must(t, err)
	expect("written:")
	b.writeAt(2, oldData)
	second, err := tracking.RotateBitmaps(t.Context())
	must(t, err)
	b.writeAt(3, oldData)
	expect("written: 2M+64k 3M+64k")
	must(t, tracking.DropBitmaps(t.Context(), second))
	expect("written: 3M+64k")
}

package replication

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/boottime"
	"vmctl/vm/guard"
	"vmctl/vm/qmp"
	"vmctl/vm/qmp/qmptest"
	"vmctl/vm/specs"
)

// resizableGuest is a locally owned guest with an outdated replica. Its fake QEMU reports and
// resizes disks.
type resizableGuest struct {
	*testPrimary
	m      *state.Machine
	server *qmptest.FakeMachine

	qemu    sync.Mutex // guards the following fields
	sizes   []int64
	resizes []int64 // sizes requested from QEMU
	fail    error
}

// noGuard is a stub guard for a machine that consists only of a monitor.
type noGuard struct{ vm.Guard }

func (noGuard) QEMUPID() int                                     { return 0 }
func (noGuard) Done() <-chan struct{}                            { return nil }
func (noGuard) QEMUExited() <-chan struct{}                      { return nil }
func (noGuard) Status(context.Context) (s guard.Status, _ error) { return s, nil }

func newResizableGuest(t *testing.T, disks ...specs.Disk) *resizableGuest {
	t.Helper()
	s := &resizableGuest{testPrimary: newTestPrimary(t)}
	s.test.SetDisks(disks...)
	statetest.SetState(s.guest, func(s *statetest.StateFields) {
		s.Detached, s.Deadline, s.Record.Spec.Protection.Level = true, 1<<62, specs.ProtectNone
	})
	if err := os.MkdirAll(s.guest.Layout.DisksDir(), 0o700); err != nil {
		t.Fatal(err)
	}
	for _, disk := range disks {
		if err := os.WriteFile(s.guest.Layout.DiskFile(disk, false).Path, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		s.sizes = append(s.sizes, int64(specs.MiB))
	}
	server := qmptest.StartFakeMachine(t, "running")
	s.server = server
	server.Handle("query-named-block-nodes", func(*qmptest.Call) (any, error) {
		s.qemu.Lock()
		defer s.qemu.Unlock()
		var nodes []any
		for i, size := range s.sizes {
			nodes = append(nodes, map[string]any{"node-name": fmt.Sprintf("top%d", i), "image": map[string]any{"virtual-size": size}})
		}
		return nodes, nil
	})
	server.Handle("block_resize", func(call *qmptest.Call) (any, error) {
		var args struct {
			Node string `json:"node-name"`
			Size int64
		}
		s.qemu.Lock()
		defer s.qemu.Unlock()
		if err := call.DecodeArgs(&args); err != nil || s.fail != nil {
			return nil, errors.Join(err, s.fail)
		}
		var i int
		_, err := fmt.Sscanf(args.Node, "top%d", &i)
		s.sizes[i], s.resizes = args.Size, append(s.resizes, args.Size)
		return nil, err
	})
	platform := vm.NewPlatform("", nil, slog.New(slog.DiscardHandler))
	platform.DialMonitor = func(ctx context.Context, _ string) (vm.Monitor, error) {
		return qmp.Dial(ctx, server.SocketPath(), nil)
	}
	s.m = &state.Machine{Machine: vm.NewMachine(platform, s.guest.Spec(), s.guest.Layout, noGuard{}), Epoch: 1}
	if err := s.m.ReconnectToRunningQEMU(t.Context()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.m.Machine.Close() })
	statetest.SetState(s.guest, func(now *statetest.StateFields) { now.Machine = s.m })
	return s
}

// set sets the size of the first disk and the error that QEMU returns for a resize.
func (s *resizableGuest) set(size specs.Size, fail error) {
	s.qemu.Lock()
	defer s.qemu.Unlock()
	s.sizes[0], s.fail = int64(size), fail
}

// TestReconcileDiskSizes checks that the larger of the spec's size and the disk's size wins, and
// that nothing shrinks.
func TestReconcileDiskSizes(t *testing.T) {
	outside := filepath.Join(t.TempDir(), "outside")
	for name, test := range map[string]struct {
		disk      specs.Disk
		is        specs.Size
		fail      error
		spec, got specs.Size // expected sizes afterwards
	}{
		"they agree":                {specs.Disk{Size: 2 * specs.MiB}, 2 * specs.MiB, nil, 2 * specs.MiB, 2 * specs.MiB},
		"cut before the spec":       {specs.Disk{Size: 1 * specs.MiB}, 2 * specs.MiB, nil, 2 * specs.MiB, 2 * specs.MiB},
		"a copy that had not grown": {specs.Disk{Size: 3 * specs.MiB}, 2 * specs.MiB, nil, 3 * specs.MiB, 3 * specs.MiB},
		"QEMU refuses":              {specs.Disk{Size: 3 * specs.MiB}, 2 * specs.MiB, errors.New("no"), 3 * specs.MiB, 2 * specs.MiB},
		"of an image":               {specs.Disk{Image: "/i"}, 2 * specs.MiB, nil, 0, 2 * specs.MiB},
		"a file that exists":        {specs.Disk{Path: outside}, 2 * specs.MiB, nil, 0, 2 * specs.MiB},
	} {
		test.disk.Name, test.disk.Format = "d0", specs.FormatRaw
		s := newResizableGuest(t, test.disk)
		s.set(test.is, test.fail)
		s.reconcileDiskSizes(t.Context(), s.m)
		if got := s.guest.Spec().Disks[0].Size; got != test.spec || s.sizes[0] != int64(test.got) {
			t.Errorf("%s: the spec has %v, want %v; the disk has %v, want %v", name, got, test.spec, specs.Size(s.sizes[0]), test.got)
		}
	}
}

// TestGrowsBetweenProtectors checks that Replicate applies a resize request, and that a failed
// request changes nothing.
func TestGrowsBetweenProtectors(t *testing.T) {
	s := newResizableGuest(t, specs.Disk{Name: "d0", Size: specs.MiB, Format: specs.FormatRaw})
	old := s.guest.Spec().Disks
	stop := task.Start(t.Context(), func(ctx context.Context) { s.Replicate(ctx, s.m) })
	if err := s.GrowDisk(t.Context(), s.m, 0, int64(4*specs.MiB)); err != nil {
		t.Fatal(err)
	}
	if s.guest.Spec().Disks[0].Size != 4*specs.MiB || s.sizes[0] != int64(4*specs.MiB) || old[0].Size != specs.MiB {
		t.Errorf("the spec has %v, previously %v; the disk has %v", s.guest.Spec().Disks[0].Size, old[0].Size, specs.Size(s.sizes[0]))
	}
	if err := s.GrowDisk(t.Context(), s.m, 0, int64(2*specs.MiB)); err == nil || len(s.resizes) != 1 {
		t.Errorf("shrinking the disk: %v, QEMU resizes %v", err, s.resizes)
	}
	s.set(4*specs.MiB, errors.New("the file system says no"))
	if err := s.GrowDisk(t.Context(), s.m, 0, int64(8*specs.MiB)); err == nil || !strings.Contains(err.Error(), "says no") ||
		s.guest.Spec().Disks[0].Size != 4*specs.MiB {
		t.Errorf("when QEMU refuses: %v, the spec has %v", err, s.guest.Spec().Disks[0].Size)
	}
	stop()
	// Without a running Replicate the request times out and is withdrawn.
	timeoutCtx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	if err := s.GrowDisk(timeoutCtx, s.m, 0, int64(8*specs.MiB)); !errors.Is(err, context.DeadlineExceeded) || s.reconfigSlot.pending.Load() != nil {
		t.Errorf("when no protector handles the request: %v, still pending %v", err, s.reconfigSlot.pending.Load())
	}
}

// TestGrowMarksReplicaOutdatedFirst checks that QEMU is not asked to resize a disk until the
// replica is marked outdated.
func TestGrowMarksReplicaOutdatedFirst(t *testing.T) {
	s := newResizableGuest(t, specs.Disk{Name: "d0", Size: specs.MiB, Format: specs.FormatRaw})
	// The replica is not outdated, and no lease core answers a request to mark it.
	statetest.SetState(s.guest, func(s *statetest.StateFields) { s.Detached = false })
	timeoutCtx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if err := s.growUnmirrored(timeoutCtx, s.m, 0, int64(4*specs.MiB)); err == nil || len(s.resizes) != 0 || s.guest.Spec().Disks[0].Size != specs.MiB {
		t.Errorf("%v, QEMU resizes %v", err, s.resizes)
	}
}

const kib = 1 << 10

// newWithReplica returns node a with a replica of node b's guest at epoch 4. The disks d0 and d1
// have 8 and 16 KiB and are filled with the byte 7.
func newWithReplica(t *testing.T) *testSecondary {
	t.Helper()
	s := newTestSecondary(t, "b")
	s.guest.SetOwner("b", 4)
	local := records.LocalState{Replica: true, Prepared: 4, BootID: "before", Disks: diskSizes(8*kib, 16*kib)}
	s.test.SetLocalState(local)
	for _, disk := range local.Disks {
		if err := os.WriteFile(s.replicaDisk(disk.Name), bytes.Repeat([]byte{7}, int(disk.Size)), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	t.Cleanup(s.Close)
	return s
}

func diskSizes(sizes ...int64) (list []records.DiskSize) {
	for i, size := range sizes {
		list = append(list, records.DiskSize{Name: fmt.Sprintf("d%d", i), Size: size})
	}
	return list
}

// wantGrownDisks checks that the replica's disks have the given sizes, both on disk and in the
// record, and contain their old data followed by zeros.
func (s *testSecondary) wantGrownDisks(t *testing.T, what string, sizes ...int64) {
	t.Helper()
	for i, size := range sizes {
		raw, err := os.ReadFile(s.replicaDisk(fmt.Sprintf("d%d", i)))
		if err != nil {
			t.Fatal(err)
		}
		oldSize := []int{8 * kib, 16 * kib}[i]
		if int64(len(raw)) != size || bytes.Count(raw, []byte{7}) != oldSize ||
			bytes.Count(raw[:oldSize], []byte{7}) != oldSize || bytes.Count(raw, []byte{0}) != len(raw)-oldSize {
			t.Errorf("%s: d%d has %d bytes, want %d; %d bytes of old data", what, i, len(raw), size, bytes.Count(raw, []byte{7}))
		}
	}
	if s.local().DisksBeforeGrowth != nil || !sameSizes(s.local().Disks, diskSizes(sizes...)) {
		t.Errorf("%s: the recorded disks are %v, previously %v", what, s.local().Disks, s.local().DisksBeforeGrowth)
	}
}

func sameSizes(a, b []records.DiskSize) bool { return fmt.Sprint(a) == fmt.Sprint(b) }

// TestReplicaGrows checks that a request with larger disks enlarges the existing replica, and that
// a Grow request does nothing else.
func TestReplicaGrows(t *testing.T) {
	s := newWithReplica(t)
	ctx := t.Context()
	grow := records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(12*kib, 16*kib), Grow: true}
	if _, err := s.prepare(ctx, "b", grow); err != nil {
		t.Fatal(err)
	}
	s.wantGrownDisks(t, "grown only", 12*kib, 16*kib)
	if s.local().BootID != "before" { // the old boot ID must stay, or writes lost in a reboot would go unnoticed
		t.Errorf("growing changed the boot ID to %q", s.local().BootID)
	}
	if _, err := s.prepare(ctx, "b", grow); err != nil || s.local().BootID != "before" {
		t.Errorf("repeated request: %v, boot ID %q", err, s.local().BootID)
	}
	replica, err := s.prepare(ctx, "b", records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(12*kib, 32*kib)})
	if err != nil {
		t.Fatal(err)
	}
	s.wantGrownDisks(t, "grown and joined", 12*kib, 32*kib)
	if s.local().BootID != (boottime.Boot{}).ID() || s.local().Prepared != 4 || !s.local().Replica || replica != s.guest.State().Replica() {
		t.Errorf("the local state is %+v", s.local())
	}
	for what, request := range map[string]records.OpenReplicaRequest{
		"a smaller disk": {Epoch: 4, Disks: diskSizes(12*kib, 16*kib), Grow: true},
		"another disk":   {Epoch: 4, Disks: []records.DiskSize{{Name: "d0", Size: 64 * kib}, {Name: "x", Size: 64 * kib}}, Grow: true},
		"one disk":       {Epoch: 4, Disks: diskSizes(64 * kib), Grow: true},
		"no replica":     {Epoch: 4, Disks: diskSizes(64*kib, 64*kib), Grow: true},
	} {
		if what == "no replica" {
			s.put(func(p *records.LocalState) { p.Prepared = 3 })
		}
		var refused *wire.RefusedError
		if _, err := s.prepare(ctx, "b", request); !errors.As(err, &refused) {
			t.Errorf("%s: %v", what, err)
		}
	}
	s.put(func(p *records.LocalState) { p.Prepared = 4 })
	s.wantGrownDisks(t, "after refusals", 12*kib, 32*kib)
}

// TestReplicaGrowsAfterACrash checks that opening the replica completes a resize that a power loss
// interrupted, and that any other size counts as damage.
func TestReplicaGrowsAfterACrash(t *testing.T) {
	s := newWithReplica(t)
	s.put(func(p *records.LocalState) { p.DisksBeforeGrowth, p.Disks = p.Disks, diskSizes(12*kib, 32*kib) })
	if err := os.Truncate(s.replicaDisk("d1"), 32*kib); err != nil {
		t.Fatal(err)
	}
	if _, err := s.open(t.Context()); err != nil {
		t.Fatal(err)
	}
	s.wantGrownDisks(t, "opened", 12*kib, 32*kib)
	s.Close()
	if err := os.Truncate(s.replicaDisk("d0"), 8*kib); err != nil { // simulates a resize from outside vmctl
		t.Fatal(err)
	}
	if _, err := s.open(t.Context()); err == nil || !strings.Contains(err.Error(), "another size") {
		t.Errorf("opening a truncated disk: got %v, want a size error", err)
	}
}

func TestGuestWithAnIOErrorIsNotHeld(t *testing.T) {
	s := newResizableGuest(t)
	s.server.SetReply("query-status", map[string]any{"status": vm.StateIOError, "running": false})
	if s.pauseAndHold(t.Context(), s.m) || s.IsHoldingGuest() {
		t.Fatal("the guest is held")
	}
	if err := s.m.WithRunStateLock(t.Context(), func(context.Context) error { return nil }); err != nil {
		t.Errorf("the guest could not be resumed: %v", err)
	}
}

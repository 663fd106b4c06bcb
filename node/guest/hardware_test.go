package guest

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/model"
	"vmctl/node/state/statetest"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/qmp/qmptest"
	"vmctl/vm/specs"
)

// QEMU reports an unplug before the command that asked for it has stored the new spec.
func TestRemovedDiskIsNotThrottled(t *testing.T) {
	t.Parallel()
	g, client, monitor := newLeftoverGuest(t)
	monitor.SetReply("query-status", map[string]any{"status": "running", "running": true})
	m := mustAdopt(t, g, client)
	kept, removed := specs.Disk{Name: "kept", Slot: 2}, specs.Disk{Name: "removed", Slot: 1, Removable: true}
	setDisks := func(disks ...specs.Disk) {
		statetest.SetState(g, func(s *statetest.StateFields) { s.Record.Spec.Disks, s.Record.Spec.Limits.IOWrite = disks, specs.MiB })
		m.SetSpec(g.Spec())
	}
	setDisks(removed, kept)
	monitor.SetReply("query-named-block-nodes", []any{})
	monitor.Handle("qom-list", func(*qmptest.Call) (any, error) {
		setDisks(kept)
		return []any{}, nil
	})
	throttled := make(chan string, 2)
	monitor.Handle("block_set_io_throttle", func(call *qmptest.Call) (any, error) {
		var args struct{ ID string }
		err := call.DecodeArgs(&args)
		throttled <- args.ID
		return nil, err
	})
	defer task.Start(t.Context(), func(ctx context.Context) { g.Hardware.reconcileHardware(ctx, m) })()
	if got, want := <-throttled, vm.DiskThrottleID(g.Spec(), 0); got != want {
		t.Errorf("the agent throttles %s, but the only disk is %s", got, want)
	}
}

func TestAFailedDiskRefusesAChangeOfDisks(t *testing.T) {
	g := newIdleGuest(t)
	statetest.SetState(g, func(s *statetest.StateFields) { s.Local.DiskFailure = "input/output error" })
	err := g.Hardware.ApplySpec(t.Context(), g.Spec(), specs.EditDisks(g.Spec(), -1, specs.Disk{Name: "data"}))
	if wantRefusal(t, "ApplySpec", err, model.Conflict, "a disk has failed"); strings.Count(err.Error(), "change ") != 1 {
		t.Errorf("the error repeats itself: %v", err)
	}
}

// TestFirmwareWritesAreSynced checks that every write is synced, also one that leaves the mtime unchanged.
func TestFirmwareWritesAreSynced(t *testing.T) {
	path, durable, syncs := filepath.Join(t.TempDir(), "firmware.raw"), []byte(nil), 0
	s := changeSyncer{sync: func(path string) (err error) {
		syncs++
		durable, err = os.ReadFile(path)
		return err
	}}
	for _, write := range []struct {
		content string
		mtime   int64
	}{{"a", 10}, {"b", 10}, {"c", 5}, {"c", 5}, {"c", 5}, {"c", 5}} {
		err := errors.Join(os.WriteFile(path, []byte(write.content), 0o600), os.Chtimes(path, time.Time{}, time.Unix(write.mtime, 0)), s.syncIfChanged(path))
		if err != nil || string(durable) != write.content {
			t.Fatalf("%q is durable, want %q: %v", durable, write.content, err)
		}
	}
	if syncs != 4 {
		t.Errorf("%d syncs, want 4", syncs)
	}
}

package node_test

import (
	"errors"
	"path/filepath"
	"testing"

	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm/qmp"
)

// TestInterruptedSwitchoverResumesGuest covers an agent that dies after the final checkpoint of a
// switchover but before the switchover is persisted. The guard leaves the guest paused, and the
// next agent must resume it.
func TestInterruptedSwitchoverResumesGuest(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	v := a.createGuest(t, "{name: web, memory: 64M, disks: [{name: root, size: 1M}]}")
	if _, err := a.Act(t.Context(), "web", "start", 0); err != nil {
		t.Fatal(err)
	}
	a.stop()
	monitor, err := qmp.Dial(t.Context(), filepath.Join(a.config.RuntimeDir, "g", v.UUID[:8], "qmp.sock"), nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(monitor.Execute(t.Context(), "stop", nil, nil), monitor.Close()); err != nil {
		t.Fatal(err)
	}
	a.updateStore(t, func(tx *store.Tx) error {
		lease, err := records.Leases.Get(tx, v.UUID)
		if err != nil {
			return err
		}
		row, err := records.LocalStates.Get(tx, v.UUID)
		if err == nil {
			row.Value.SwitchoverEpoch = lease.Value.Epoch
			_, err = records.LocalStates.Put(tx, v.UUID, row.Value)
		}
		return err
	})
	a = runAgent(t, a.config)
	eventually(t, "the guest to go on", func() bool {
		now, err := a.VM(t.Context(), "web")
		return err == nil && now.State == "running"
	})
	if _, err := a.Act(t.Context(), "web", "kill", 0); err != nil {
		t.Error(err)
	}
}

// updateStore modifies the database of a stopped agent.
func (a *agent) updateStore(t *testing.T, change func(*store.Tx) error) {
	t.Helper()
	db, err := store.Open(filepath.Join(a.config.StateDir, "vmctl.db"), store.Options{Schema: records.Schema, Log: a.config.Log})
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(db.Update(change), db.Close()); err != nil {
		t.Fatal(err)
	}
}

package node_test

import (
	"path/filepath"
	"testing"

	"vmctl/node/records"
	"vmctl/store"
)

// TestInterruptedRemoval checks that the next agent completes a removal that was interrupted at
// either step.
func TestInterruptedRemoval(t *testing.T) {
	t.Parallel()
	for name, partialRemoval := range map[string]func(*store.Tx, string) error{
		"forgotten by the lease core": func(tx *store.Tx, id string) error {
			row, err := records.Leases.Get(tx, id)
			if err == nil {
				row.Value.Gone, row.Value.Run, row.Value.Rev = true, false, row.Value.Rev+1
				_, err = records.Leases.Put(tx, id, row.Value)
			}
			return err
		},
		"removed on record": func(tx *store.Tx, id string) error {
			row, err := records.Guests.Get(tx, id)
			if err == nil {
				row.Value.Removed, row.Value.Run, row.Value.Version = true, false, row.Value.Version+1
				_, err = records.Guests.Put(tx, id, row.Value)
			}
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a := startAgent(t, "a")
			v, err := a.Create(t.Context(), []byte("{name: web, memory: 64M, disks: [{name: root, size: 1M}]}"))
			if err != nil {
				t.Fatal(err)
			}
			a.stop()
			db, err := store.Open(filepath.Join(a.config.StateDir, "vmctl.db"), store.Options{Schema: records.Schema, Log: a.config.Log})
			if err != nil {
				t.Fatal(err)
			}
			if err := db.Update(func(tx *store.Tx) error { return partialRemoval(tx, v.UUID) }); err != nil {
				t.Fatal(err)
			}
			if err := db.Close(); err != nil {
				t.Fatal(err)
			}
			a = runAgent(t, a.config)
			eventually(t, "the guest's files to be gone", func() bool { return len(a.files(t)) == 0 })
			wantFullyRemoved(t, a, v.UUID)
		})
	}
}

// wantFullyRemoved checks that the node's only guest left no process, file or record behind.
func wantFullyRemoved(t *testing.T, a *agent, uuid string) {
	t.Helper()
	if left := qemuPIDs(t, uuid, 0); len(left) > 0 {
		t.Errorf("leftover processes: %v", left)
	}
	if left := a.files(t); len(left) > 0 {
		t.Errorf("leftover files: %v", left)
	}
	if list, err := a.VMs(t.Context()); err != nil || len(list) > 0 {
		t.Errorf("listed: %v, %v", list, err)
	}
}

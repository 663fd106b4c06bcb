package node_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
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

// TestKillDuringStop checks that a kill does not wait for a pending stop of a guest that ignores
// its power button.
func TestKillDuringStop(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	ctx := t.Context()
	if _, err := a.Create(ctx, []byte("{name: web, memory: 64M}")); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = a.Remove(context.Background(), "web", true) })
	if _, err := a.Act(ctx, "web", api.Start, 0); err != nil {
		t.Fatal(err)
	}
	stopped := make(chan error, 1)
	go func() { _, err := a.Act(ctx, "web", api.Stop, time.Hour); stopped <- err }()
	eventually(t, "the stop to begin", func() bool { v, err := a.VM(ctx, "web"); return err == nil && !v.Run })
	soon, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	if v, err := a.Act(soon, "web", api.Kill, 0); err != nil || v.State != "stopped" {
		t.Fatalf("killed: %s, %v", v.State, err)
	}
	if err := <-stopped; err != nil {
		t.Errorf("the pending stop returned %v", err)
	}
}

// qemuPIDs returns the PIDs of the guest's QEMU processes, omitting except.
func qemuPIDs(t *testing.T, uuid string, except int) (pids []int) {
	t.Helper()
	files, err := filepath.Glob("/proc/[0-9]*/cmdline")
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range files {
		cmdline, err := os.ReadFile(file)
		if err != nil || !strings.Contains(string(cmdline), fmt.Sprintf("-uuid\x00%s\x00", uuid)) || strings.Contains(string(cmdline), "\x00guard\x00") {
			continue
		}
		if pid, err := strconv.Atoi(filepath.Base(filepath.Dir(file))); err == nil && pid != except {
			pids = append(pids, pid)
		}
	}
	return pids
}

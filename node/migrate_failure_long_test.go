//go:build long

package node_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// startSlowMigration starts an unprotected guest and begins a migration whose disk copy would take
// a minute. The returned channel receives the migration's result.
func (a *agent) startSlowMigration(t *testing.T) (v api.VM, moved <-chan error) {
	t.Helper()
	v = a.createStoppedGuest(t, "web", newSparseImage(t, 64<<20), ", protection: {level: none, resync_rate: 2M}")
	killQEMUOnCleanup(t, v.UUID)
	if _, err := a.Act(t.Context(), "web", api.Start, 0); err != nil {
		t.Fatal(err)
	}
	copied, ended := make(chan struct{}, 1), make(chan error, 1)
	go func() {
		_, err := a.Migrate(t.Context(), "web", api.MigrationOptions{}, func(m api.Migration) error {
			if m.Phase == "pre-copy" && m.Progress > 0 {
				select {
				case copied <- struct{}{}:
				default:
				}
			}
			return nil
		})
		ended <- err
	}()
	select {
	case <-copied:
	case err := <-ended:
		t.Fatalf("the migration ended before any copy progress: %v", err)
	}
	return v, ended
}

// TestFailedMigrationReportsFrozenGuest checks the error of a migration whose peer goes silent.
// Even an unprotected guest holds a lease while it migrates, so the guest is frozen when that lease
// expires. The error must say so and explain what to do.
func TestFailedMigrationReportsFrozenGuest(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	if _, err := a.SetMode(t.Context(), api.ModeChange{Mode: "bias", Bias: "b"}); err != nil { // only b grants leases
		t.Fatal(err)
	}
	_, moved := a.startSlowMigration(t)
	b.stop()
	err := <-moved
	wantError(t, "a move to a node that is gone", err, api.Failed, "it stays on node a: node b has been unreachable for 10s; it is frozen there")
	wantError(t, "the same", err, api.Failed, "it is frozen there, because its lease has ended: "+
		"neither node b nor the witness confirms that this node may run it web continues by itself as soon as node b or the witness answers")
	runAgent(t, b.config)
	eventually(t, "the guest to continue", func() bool {
		v, err := a.VM(t.Context(), "web")
		return err == nil && v.State == string(vm.StateRunning) && v.Protection.Level == specs.ProtectNone
	})
}

// TestRemoveDuringMigration checks that the migration reports the guest as removed, not as stopped.
func TestRemoveDuringMigration(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	v, moved := a.startSlowMigration(t)
	if err := a.Remove(t.Context(), "web", true); err != nil {
		t.Fatal(err)
	}
	wantError(t, "a move of a guest that is removed", <-moved, api.Conflict, "migrate web: it was removed during the migration")
	b.wantNoDisks(t, v)
}

// TestChangeMigratedGuestThatFailsToStart checks that a guest that was migrated but fails to start
// on its new node can be reconfigured, since a change may be the fix.
func TestChangeMigratedGuestThatFailsToStart(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	v := a.createGuest(t, "{name: web, memory: 64M, disks: [{name: root, size: 1M, format: qcow2}]}")
	a.stop()
	disks, err := filepath.Glob(filepath.Join(a.diskDir(v.UUID), "*"))
	if err != nil || len(disks) != 1 {
		t.Fatalf("the guest's disks are %v, %v", disks, err)
	}
	if err := os.WriteFile(disks[0], []byte("no image"), 0o600); err != nil {
		t.Fatal(err)
	}
	a.updateStore(t, func(tx *store.Tx) error { // simulate a guest that just arrived from the peer
		row, err := records.Guests.Get(tx, v.UUID)
		if err != nil {
			return err
		}
		guest := row.Value
		guest.Run, guest.Migration = true, &records.Migration{From: "b", Protection: guest.Spec.Protection}
		guest.Spec.Protection.Level = specs.ProtectResume
		if _, err := records.Guests.Put(tx, v.UUID, guest); err != nil {
			return err
		}
		lease, err := records.Leases.Get(tx, v.UUID)
		if err == nil {
			lease.Value.Run = true
			_, err = records.Leases.Put(tx, v.UUID, lease.Value)
		}
		return err
	})
	a = runAgent(t, a.config)
	eventually(t, "its start to fail", func() bool {
		now, err := a.VM(t.Context(), "web")
		return err == nil && now.Run && strings.Contains(now.Reason, "format")
	})
	began := time.Now()
	if now, err := a.Change(t.Context(), "web", []byte("{cpus: 2}")); err != nil || now.CPUs != 2 || now.Protection.Level != specs.ProtectNone {
		t.Errorf("after %v: %+v, %v", time.Since(began), now, err)
	}
}

// TestReplicaStaysInRelocatedDirectory checks that a node keeps a guest's replica in the directory
// to which the disk was relocated. This is how a user relocates a replica.
func TestReplicaStaysInRelocatedDirectory(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx, image, dir := t.Context(), newSparseImage(t, 64<<20), t.TempDir()
	v := a.createStoppedGuest(t, "web", image, ", protection: {level: restart}")
	if _, err := a.migrate(ctx, "web", api.MigrationOptions{}); err != nil {
		t.Fatal(err)
	}
	for _, disk := range []string{"q", "r"} {
		options := api.DiskMoveOptions{Directory: dir, Format: specs.FormatRaw}
		if _, err := b.MoveDisk(ctx, "web", disk, options, func(api.DiskMove) error { return nil }); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := b.migrate(ctx, "web", api.MigrationOptions{}); err != nil {
		t.Fatal(err)
	}
	a.wantDisks(t, v, image)
	killQEMUOnCleanup(t, v.UUID)
	if _, err := a.Act(ctx, "web", api.Start, 0); err != nil {
		t.Fatal(err)
	}
	eventually(t, "a complete replica", func() bool {
		now, err := a.VM(ctx, "web")
		return err == nil && now.Replica != nil && now.Replica.State == "synced"
	})
	if has, err := filepath.Glob(filepath.Join(dir, "web-[qr].raw.undo")); err != nil || len(has) != 2 {
		t.Errorf("the replica is not in the relocation directory, which has %v, %v", has, err)
	}
	if has, _ := filepath.Glob(filepath.Join(b.diskDir(v.UUID), "*.raw")); len(has) != 0 {
		t.Errorf("the replica is in the default directory: %v", has)
	}
}

// TestKillDuringMigration checks that a guest killed during its migration can be restarted
// immediately, and that the migration leaves nothing behind.
func TestKillDuringMigration(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	v, moved := a.startSlowMigration(t)
	if _, err := a.Act(t.Context(), "web", api.Kill, 0); err != nil {
		t.Fatal(err)
	}
	wantError(t, "a move of a guest that is stopped", <-moved, api.Failed, "it stays on node a: it has stopped")
	if now, err := a.Act(t.Context(), "web", api.Start, 0); err != nil || now.State != string(vm.StateRunning) || now.Protection.Level != specs.ProtectNone {
		t.Errorf("after the restart the guest is %s with protection %s, %v", now.State, now.Protection.Level, err)
	}
	b.wantNoDisks(t, v)
}

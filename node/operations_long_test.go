//go:build long

package node_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/store"
)

// TestUnprotectingDeletesTheReplica turns the protection off while the partner is away. The replica must stay as long as it is the only copy.
func TestUnprotectingDeletesTheReplica(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	web := a.mustCreate(t, "{name: web, memory: 16M, disks: [{size: 1M}], protection: {level: restart}}")
	db := a.mustCreate(t, "{name: db, memory: 16M, disks: [{size: 1M}], protection: {level: restart}}")
	a.wantEvent(t, "replica-synced", "web")
	a.wantEvent(t, "replica-synced", "db")
	b.stop()
	file := db.Disks[0].Path
	err := os.Rename(file, file+".away")
	for _, name := range []string{"web", "db"} {
		err = errors.Join(err, errOf(a.Change(t.Context(), name, []byte("protection: {level: none}"))))
	}
	if err != nil {
		t.Fatal(err)
	}
	b = runAgent(t, b.config)
	b.wantNoDisks(t, web)
	b.wantEvent(t, "copy-removed", "web")
	time.Sleep(2 * time.Second)
	if left, err := os.ReadDir(b.diskDir(db.UUID)); len(left) == 0 {
		t.Fatalf("the only copy of a disk is deleted: %v", err)
	}
	if err := os.Rename(file+".away", file); err != nil {
		t.Fatal(err)
	}

	// Another program has handled the owner's file and may have changed it, so the replica is set aside.
	eventually(t, "the replica of db to become diverged disks", func() bool {
		kept, _ := filepath.Glob(filepath.Join(b.config.StateDir, "guests", db.UUID, "kept-*", "*.raw"))
		left, _ := os.ReadDir(b.diskDir(db.UUID))
		return len(kept) == 1 && len(left) == 0
	})
	if _, err := a.Change(t.Context(), "web", []byte("protection: {level: restart}")); err != nil {
		t.Fatal(err)
	}
	eventually(t, "a new replica", func() bool { left, _ := os.ReadDir(b.diskDir(web.UUID)); return len(left) > 0 })
}

func TestACloneGetsToItsNodeOrIsRemoved(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx := t.Context()
	a.mustCreate(t, "{name: web, memory: 16M, protection: {level: none}, disks: [{size: 1M}]}")
	if _, err := a.CloneVM(ctx, "web", api.CloneOptions{Name: "there", Node: "b"}, ignoreProgress); err != nil {
		t.Fatal(err)
	}
	if v, err := b.VM(ctx, "there"); err != nil || v.Owner != "b" {
		t.Errorf("the clone is on node %q: %v", v.Owner, err)
	}
	b.stop()
	wantError(t, "a clone for a lost node", errOf(a.CloneVM(ctx, "web", api.CloneOptions{Name: "nowhere", Node: "b"}, ignoreProgress)), api.Unreachable, "on node b")
	wantError(t, "that clone", errOf(a.VM(ctx, "nowhere")), api.NotFound, "nowhere")
	runAgent(t, b.config)

	stranded := a.mustCreate(t, "{name: stranded, memory: 16M, protection: {level: none}, disks: [{size: 1M}]}")
	a = a.restartAfter(t, func(tx *store.Tx) error {
		return interrupt(tx, stranded.UUID, operation.Record{Kind: operation.Clone, Destination: "b"}, func(*records.Guest) {})
	})
	a.wantEvent(t, "operation-undone", "stranded: the cloning")
	wantError(t, "an interrupted clone", errOf(a.VM(ctx, "stranded")), api.NotFound, "stranded")
}

func TestARecoveryFollowsAMovedPool(t *testing.T) {
	t.Parallel()
	a, from, to := startAgent(t, "a"), filepath.Join(t.TempDir(), "fast"), filepath.Join(t.TempDir(), "fast")
	if err := errors.Join(os.Mkdir(from, 0o700), errOf(a.AddPool(t.Context(), api.PoolOptions{Name: "fast", Location: "dir:" + from}))); err != nil {
		t.Fatal(err)
	}
	web := a.mustCreate(t, "{name: web, memory: 16M, disks: [{size: 1M}, {name: data, size: 1M, pool: fast}]}")
	if err := errors.Join(os.Rename(from, to), errOf(a.AddPool(t.Context(), api.PoolOptions{Name: "fast", Location: "dir:" + to}))); err != nil {
		t.Fatal(err)
	}
	a = a.restartAfter(t, func(tx *store.Tx) error {
		removal := operation.Record{Kind: operation.RemoveDisk, Disk: "data", File: web.Disks[1].Path, Pool: "fast", DeletesFile: true}
		return interrupt(tx, web.UUID, removal, func(r *records.Guest) { r.Spec.Disks = r.Spec.Disks[:1] })
	})
	a.wantEvent(t, "operation-completed", "web: the removal")
	err := filepath.WalkDir(to, func(path string, _ os.DirEntry, err error) error {
		if filepath.Ext(path) == ".raw" || filepath.Ext(path) == ".qcow2" {
			t.Errorf("%s is left", path)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}

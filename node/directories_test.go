package node_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"vmctl/node"
	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/store"
)

// TestStateDirChangedAcrossReboot checks that a changed state directory is detected after a reboot.
// No QEMU runs then and the runtime directory is empty, so only the record next to the config file
// shows the change.
func TestStateDirChangedAcrossReboot(t *testing.T) {
	config, file := newConfig(t, "a"), filepath.Join(t.TempDir(), "vmctl.yaml")
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	boot := func(stateDir string) func(context.Context, func(*node.Node)) error {
		check(os.RemoveAll(config.RuntimeDir))
		check(os.WriteFile(file, []byte("state-dir: "+stateDir+"\n"), 0o600))
		return func(ctx context.Context, ready func(*node.Node)) error {
			return node.RunWithConfigFile(ctx, file, func(c *node.Config) {
				c.Name, c.RuntimeDir, c.RAMDir, c.Accel, c.Log = config.Name, config.RuntimeDir, config.RAMDir, config.Accel, config.Log
			}, ready)
		}
	}
	refusal := func(stateDir string) error {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		return boot(stateDir)(ctx, func(*node.Node) { cancel() })
	}
	unused, old, moved := config.StateDir+"0", config.StateDir+"1", config.StateDir+"2"
	runAgentWith(t, config, boot(unused)).stop() // a node without guests or a cluster may switch directories
	db, err := store.Open(filepath.Join(unused, "vmctl.db"), store.Options{Schema: records.Schema, Log: config.Log})
	check(err)
	check(errors.Join(db.Update(func(tx *store.Tx) error { return tx.RequireFeature(records.FeatureFastFailover) }), db.Close())) // whatever it has once run
	a := runAgentWith(t, config, boot(old))
	check(errOf(a.Create(t.Context(), []byte("{name: db, memory: 32M, disks: [{size: 1M}]}"))))
	a.stop()

	wantError(t, "an empty directory", refusal(moved), api.Conflict, "guests or cluster are in "+old)
	wantError(t, "an earlier directory", refusal(unused), api.Conflict, "guests or cluster are in "+old)
	check(os.Rename(old, moved))
	wantError(t, "a misspelled directory", refusal(moved+"x"), api.Conflict, "neither has this node's database")
	check(errOf(runAgentWith(t, config, boot(moved)).VM(t.Context(), "db")))
}

package storage_test

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"

	"vmctl/node/api"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// An offline stream keeps its image open under the pool's old path. A stream that has failed there needs the new path to retry.
func TestPoolMoveDuringAnInstantRestore(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		from, to := filepath.Join(t.TempDir(), "fast"), filepath.Join(t.TempDir(), "fast")
		addPool := func(dir string) error {
			_, err := n.Storage.AddPool(t.Context(), api.PoolOptions{Name: "fast", Location: "dir:" + dir})
			return err
		}
		n.Must(os.Mkdir(from, 0o700))
		n.Must(addPool(from))
		spec := agenttest.Spec("db", specs.ProtectNone)
		spec.Disks = []specs.Disk{{Name: "data", Size: 1 << 20, Pool: "fast"}}
		g := n.Guests.Get(n.MustCreate(spec))
		n.Must(g.UpdateRecord(func(r *records.Guest) { r.InstantRestore = &records.InstantRestore{Target: "nas"} }))
		synctest.Wait()
		n.Must(g.BeginOfflineWork(t.Context(), operation.OfflineStream, func(context.Context) error {
			n.Must(os.Rename(from, to))
			n.WantRefusal(addPool(to), api.Conflict, "still being streamed")
			return nil
		})())
		n.Must(addPool(to))
	})
}

package storage_test

import (
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/api"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/servicetest"
	"vmctl/store/needtest"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// An instant restore writes to the images of a stopped guest, so a copy of the pool from that time may be torn.
func TestPoolMoveDuringAnInstantRestore(t *testing.T) {
	needtest.QEMU(t)
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		from, moved, copied := filepath.Join(t.TempDir(), "fast"), filepath.Join(t.TempDir(), "fast"), filepath.Join(t.TempDir(), "fast")
		addPool := func(dir string) error {
			_, err := n.Storage.AddPool(t.Context(), api.PoolOptions{Name: "fast", Location: "dir:" + dir})
			return err
		}
		n.Must(os.Mkdir(from, 0o700))
		n.Must(addPool(from))
		n.InstallQEMUImg()
		spec := agenttest.Spec("db", specs.ProtectNone)
		spec.Disks = []specs.Disk{{Name: "data", Size: 1 << 20, Pool: "fast", Format: specs.FormatQcow2}}
		g := n.Guests.Get(n.MustCreate(spec))
		image := g.DiskFile(g.Spec().Disks[0]).Path
		complete, err := os.ReadFile(image)
		n.Must(err)
		n.Must(disk.QEMUImg{Path: "qemu-img"}.SetNBDBacking(t.Context(), image, g.Layout.InstantRestoreNBDSocket(), "data"))
		n.Must(g.UpdateRecord(func(r *records.Guest) { r.InstantRestore = &records.InstantRestore{Target: "nas"} }))
		n.Must(os.CopyFS(copied, os.DirFS(from)))
		n.Must(os.WriteFile(image, complete, 0o600))
		n.Must(os.Rename(from, moved))
		n.WantRefusal(addPool(copied), api.Conflict, "still being streamed")

		n.Must(g.UpdateRecord(func(r *records.Guest) { r.InstantRestore = nil }))
		n.WantRefusal(addPool(copied), api.Conflict, "incomplete")

		n.Must(g.UpdateRecord(func(r *records.Guest) {
			r.Operations = operation.List{{ID: "pending", Kind: operation.Protect, Protection: &specs.Protection{Level: specs.ProtectRestart}}}
		}))
		_, endSnapshot := servicetest.BeginOperation(t, g, operation.Snapshot)
		n.WantRefusal(addPool(moved), api.Conflict, "being captured")
		endSnapshot()
		n.Must(addPool(moved))
	})
}

func TestPoolCopyDoesNotOverwriteAReplicaUnasked(t *testing.T) {
	needtest.QEMU(t)
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		root := t.TempDir()
		addPool := func(dir string, replace bool) error {
			_, err := n.Storage.AddPool(t.Context(), api.PoolOptions{Name: "fast", Location: "dir:" + root + dir, Replace: replace})
			return err
		}
		n.Must(os.Mkdir(root+"/first", 0o700))
		n.Must(addPool("/first", false))
		n.InstallQEMUImg()

		spec := agenttest.Spec("db", specs.ProtectRestart)
		spec.Disks = []specs.Disk{{Name: "data", Size: 1 << 20, Pool: "fast", ReplicaPool: specs.LocalPool, Format: specs.FormatRaw}}
		v, err := n.Creator.Create(t.Context(), spec, true)
		n.Must(err)
		g := n.Guests.Get(v.UUID)
		g.Ledger().SetDiskSizes(map[string]int64{"data": 1 << 20})

		n.Must(os.Rename(root+"/first", root+"/renamed"))
		n.Must(addPool("/renamed", false))

		n.Must(os.CopyFS(root+"/copy", os.DirFS(root+"/renamed")))
		n.Must(os.RemoveAll(root + "/renamed"))
		n.Must(g.EnableFailoverToReplica(t.Context(), n.Core))
		n.WantRefusal(addPool("/copy", true), api.Conflict, "would overwrite the replica")

		n.Must(g.OutdatePeerReplica(t.Context(), n.Core))
		n.WantRefusal(addPool("/copy", false), api.Conflict, "older than the outdated replica")
		n.Must(addPool("/copy", true))
	})
}

package backup

import (
	"bytes"
	"os"
	"os/exec"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/pool"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/node/state"
	"vmctl/snapshot"
	"vmctl/store/needtest"
	"vmctl/vm"
	"vmctl/vm/specs"
)

func TestInstantRestoreEndsInItsPool(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	n := agenttest.New(t)
	n.InstallQEMUImg()
	share := t.TempDir()
	n.Must(n.Pools.Add(t.Context(), "san", "dir:"+share, pool.Options{Shared: true}))

	spec := agenttest.Spec("office", specs.ProtectNone)
	spec.Disks = []specs.Disk{{Size: specs.MiB, Pool: "san"}}
	spec = spec.WithDefaults(vm.Host{})
	restorer := restorerWithBackup(n, snapshot.Record{Spec: spec})
	_, err := restorer.RestoreBackup(t.Context(), "office", api.BackupRestoreOptions{Instant: true, Start: true}, ignoreWork)
	n.WantRefusal(err, api.Failed, "the stand-in for QEMU cannot run a guest with disks")

	g := n.Guests.Get(spec.UUID)
	if got := g.MovedPool(g.Spec().Disks[0]); got != "san" {
		t.Errorf("a backup would restore the disk to pool %q", got)
	}

	// Streaming needs a real QEMU, so the test fills the overlay itself.
	source := t.TempDir() + "/backup.raw"
	n.Must(os.WriteFile(source, snapshotstest.RandomBytes(1, 1<<20), 0o600))
	n.Must(exec.Command("qemu-img", "convert", "-f", "raw", "-O", "qcow2", source, g.DiskFile(g.Spec().Disks[0]).Path).Run())
	n.Must(n.Editor.EndInstantRestore(t.Context(), g))

	n.Must(g.Await(t.Context(), func(s *state.State) bool { return s.CheckedForLeftoverQEMU() && s.HasLease() }))
	n.Converter.ConvertDue(t.Context())

	d := g.Spec().Disks[0]
	path := g.DiskFile(d).Path
	content, err := os.ReadFile(path)
	n.Must(err)
	if !d.IsShared() || !strings.HasPrefix(path, share) || !bytes.Equal(content, snapshotstest.RandomBytes(1, 1<<20)) {
		t.Errorf("the disk is %s, with the spec %+v", path, d)
	}
	if due := g.State().Record().DuePools; len(due) > 0 {
		t.Errorf("the disk is still due in %q", due)
	}
}

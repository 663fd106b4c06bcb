package storage_test

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/store/needtest"
	"vmctl/vm"
	"vmctl/vm/specs"
)

func TestDisksOutsidePools(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		g, dir := n.Guests.Get(n.MustCreate(agenttest.Spec("db", specs.ProtectNone))), t.TempDir()
		n.Must(g.UpdateLocalState(func(p *records.LocalState) {
			p.Relocated = []records.RelocatedDisk{{Name: "a", Path: dir + "/replica"}, {Name: "b", Path: g.Layout.DisksDir() + "/b-2.raw"}}
			p.UserFiles = []records.UserSuppliedDiskFile{{Name: "a", Path: dir + "/own", Outdated: true}}
		}))
		if got, want := fmt.Sprint(n.Storage.DisksOutsidePools()), fmt.Sprintf("[%s/own %[1]s/replica]", dir); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	})
}

// The user's file is outdated, so the disk in the pool has the only current data.
func TestRemovalLeavesAUsersDiskInAnAbsentPool(t *testing.T) {
	needtest.QEMU(t)
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		dir, own := t.TempDir(), t.TempDir()+"/own.raw"
		_, err := n.Storage.AddPool(t.Context(), api.PoolOptions{Name: "fast", Location: "dir:" + dir})
		n.Must(errors.Join(err, os.WriteFile(own, make([]byte, 1<<20), 0o600)))
		n.InstallQEMUImg()
		spec := agenttest.Spec("db", specs.ProtectNone)
		spec.Disks = []specs.Disk{{Name: "data", Path: own, Format: specs.FormatRaw}}
		g, moved := n.Guests.Get(n.MustCreate(spec)), vm.DiskFile{Path: dir + "/a/db-data.raw", Format: specs.FormatRaw}
		n.Must(errors.Join(os.MkdirAll(dir+"/a", 0o700), os.WriteFile(moved.Path, []byte("current"), 0o600)))
		n.Must(g.UpdateLocalState(func(p *records.LocalState) { p.SetDiskFile("data", moved) }))
		n.Must(errors.Join(os.Rename(dir, dir+".away"), os.Mkdir(dir, 0o700)))
		report, err := n.Remover.RemoveVM(t.Context(), "db", false)
		if n.Must(err); !strings.Contains(fmt.Sprint(report.Left), "the current data of disk data") {
			t.Errorf("the disk will be deleted when its pool returns: %+v", report)
		}
	})
}

func TestAddingAPoolChangesNone(t *testing.T) {
	n := agenttest.New(t)
	options := api.PoolOptions{Name: "fast", Location: "dir:" + t.TempDir(), Default: true, IfAbsent: true}
	_, err := n.Client.AddPool(t.Context(), options)
	n.Must(err)

	options.Default = false
	for _, options.DryRun = range []bool{true, false} {
		_, err = n.Client.AddPool(t.Context(), options)
		n.WantRefusal(err, api.Conflict, "already has")
	}
}

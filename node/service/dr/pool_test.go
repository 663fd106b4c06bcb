package dr

import (
	"testing"

	"vmctl/node/offsite"
	"vmctl/node/pool"
	"vmctl/node/service/agenttest"
	"vmctl/store/needtest"
	"vmctl/vm"
	"vmctl/vm/specs"
)

func TestFailbackIsDueInTheFormerPool(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	n := agenttest.New(t)
	n.InstallQEMUImg()
	share := t.TempDir()
	n.Must(n.Pools.Add(t.Context(), "san", "dir:"+share, pool.Options{Shared: true}))

	away := agenttest.Spec("till", specs.ProtectNone)
	away.Disks = []specs.Disk{{Size: specs.MiB}}
	away = away.WithDefaults(vm.Host{})
	former := away
	former.Disks = []specs.Disk{away.Disks[0]}
	former.Disks[0].Pool = "san"
	_, err := newDestination(n, away, &former).move(offsite.Size{})
	n.Must(err)

	g := n.Guests.Get(away.UUID)
	if due := g.State().Record().DuePools; due["disk0"] != "san" {
		t.Errorf("the disks are due in the pools %q", due)
	}
}

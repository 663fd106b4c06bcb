package storage_test

import (
	"testing"

	"vmctl/node/pool"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestOnlyASharedPoolStaysOutOfTheSpecUntilTheMove(t *testing.T) {
	n := agenttest.New(t)
	n.Must(n.Pools.Add(t.Context(), "san", "dir:"+t.TempDir(), pool.Options{Shared: true}))

	wanted := []specs.Disk{{Name: "os", Pool: "thin"}, {Name: "data", Pool: "san"}}
	interim := specs.Spec{Disks: []specs.Disk{{Name: "os", Pool: specs.LocalPool}, {Name: "data", Pool: specs.LocalPool}}}
	disks := n.Storage.WithFinalPools(interim, wanted, map[string]string{"os": "thin", "data": "san"}).Disks
	if disks[0].Pool != "thin" || disks[1].Pool != specs.LocalPool {
		t.Errorf("the disks are %+v", disks)
	}
}

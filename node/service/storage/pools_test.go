package storage_test

import (
	"fmt"
	"testing"

	"vmctl/node/records"
	"vmctl/node/service/agenttest"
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

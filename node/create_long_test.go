//go:build long

package node_test

import (
	"testing"

	"vmctl/node/api"
)

// TestDuplicateNameAfterPartition checks that commands do not confuse two guests that were given
// the same name while the nodes were disconnected.
func TestDuplicateNameAfterPartition(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx := t.Context()
	b.stop()
	eventually(t, "the peer to be missed", func() bool {
		cluster, err := a.Cluster(ctx)
		return err == nil && !cluster.Members[1].Reachable
	})
	ours, err := a.Create(ctx, []byte("{name: web, memory: 64M}"))
	if err != nil {
		t.Fatal(err)
	}
	a.stop()
	b = runAgent(t, b.config)
	theirs, err := b.Create(ctx, []byte("{name: web, memory: 64M}"))
	if err != nil {
		t.Fatal(err)
	}
	a = runAgent(t, a.config)
	for _, n := range []*agent{a, b} {
		eventually(t, "both to know both", func() bool {
			vms, err := n.VMs(ctx)
			return err == nil && len(vms) == 2 && vms[0].Owner != "" && vms[1].Owner != "" && vms[0].State == "stopped" && vms[1].State == "stopped"
		})
		wantError(t, "a name that two have", errOf(n.VM(ctx, "web")), api.Conflict, "UUID")
		wantError(t, "the removal of a name that two have", n.Remove(ctx, "web", false), api.Conflict, ours.UUID)
		if v, err := n.VM(ctx, theirs.UUID); err != nil || v.Owner != "b" {
			t.Errorf("by UUID: %+v, %v", v, err)
		}
	}
	if err := a.Remove(ctx, theirs.UUID, false); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the name to be one guest's", func() bool {
		v, err := b.VM(ctx, "web")
		return err == nil && v.UUID == ours.UUID
	})
}

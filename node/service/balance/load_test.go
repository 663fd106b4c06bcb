package balance

import (
	"testing"

	"vmctl/node/pool"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestBalancingAvoidsANearlyFullPool(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		info := n.PeerInfo()
		info.Pools = pool.Statuses{
			{Name: specs.LocalPool, Default: true, Total: 1 << 40, Free: 4 << 30},
			{Name: "roomy", Total: 1 << 40, Free: 100 << 30},
		}
		n.SetPeerInfo(info)
		b := &Balancer{Base: n.Base, topology: n.Topology}

		const refusal = "pool local of node b is nearly full"
		for _, test := range []struct {
			disk specs.Disk
			want string
		}{
			{specs.Disk{}, refusal},
			{specs.Disk{Pool: "roomy", ReplicaPool: specs.LocalPool}, refusal},
			{specs.Disk{Pool: "roomy"}, ""},
			{specs.Disk{Preallocate: true}, ""},
		} {
			got := b.whyUnfit(specs.Spec{Disks: []specs.Disk{test.disk}}, "b")
			if got != test.want {
				t.Errorf("%+v: got %q, want %q", test.disk, got, test.want)
			}
		}
	})
}

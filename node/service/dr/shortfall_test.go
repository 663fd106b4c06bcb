package dr

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/offsite"
	"vmctl/node/service/agenttest"
	"vmctl/vm"
	"vmctl/vm/specs"
)

func TestSiteWithASmallerMTUSaysSo(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		spec := agenttest.Spec("nas", specs.ProtectNone)
		spec.NICs = []specs.NIC{{Type: specs.NICTap, Tap: "tap0"}}
		d := newDestination(n, spec.WithDefaults(vm.Host{}), nil)
		d.hear(offsite.Status{Tenure: d.standing().claim.Tenure, RPO: time.Minute, NICNeeds: specs.NICNeeds{{MTU: 9000}}})

		for _, mtu := range []int{1500, 9000} {
			n.Peers.SetOffer(specs.Offer{Links: map[string]specs.Link{"tap0": {Path: []specs.Interface{{Name: "tap0", MTU: mtu}}}}})
			d.w.updateObstacle(t.Context(), d.standing())
			if told := d.status().Obstacle; strings.Contains(told, "ip link set dev tap0 mtu 9000") != (mtu == 1500) {
				t.Errorf("with an MTU of %d, the other site is told %q", mtu, told)
			}
		}
	})
}

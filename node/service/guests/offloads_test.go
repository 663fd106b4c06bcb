package guests_test

import (
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/protocol"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestBootWithdrawsUDPOffloads(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		spec := agenttest.Spec("till", specs.ProtectNone)
		spec.Machine = "pc-q35-10.2"
		spec.NICs = []specs.NIC{{Type: specs.NICUser}}
		g := n.Guests.Get(n.MustCreate(spec))
		bootsWithOffloads := func() bool {
			n.Must(n.Do("till", api.Start))
			line := strings.Join(g.State().Machine().Guard().LaunchConfig().Argv, " ")
			n.Must(n.Do("till", api.Stop))
			return !strings.Contains(line, "guest_tunnel=off")
		}

		current := n.PeerInfo()
		earlier := current
		earlier.Protocol = protocol.Unknown // 0.5.0 states none
		n.SetPeerInfo(earlier)
		if !bootsWithOffloads() {
			t.Error("the guest has hardware that the other node does not know")
		}

		n.SetPeerInfo(current)
		if bootsWithOffloads() {
			t.Error("the guest may come to depend on this host's kernel")
		}
	})
}

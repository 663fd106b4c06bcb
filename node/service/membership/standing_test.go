package membership_test

import (
	"testing"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/node/transport/lineage"
	"vmctl/vm/specs"
)

func TestRefusedHostTakesNoOrders(t *testing.T) {
	for _, standing := range []lineage.Standing{lineage.Replaced, lineage.Copied} {
		agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
			n.AddPeerGuest(agenttest.Spec("db", specs.ProtectRestart))
			n.Peers.Members.Gate().ChangeStanding(standing)
			n.LosePeer()
			_, err := n.Power.Promote(t.Context(), "db", true)
			n.WantRefusal(err, api.Unsafe, "does not accept this node")
			view, err := n.Reporter.Cluster(t.Context())
			if n.Must(err); view.Members[0].State != api.MemberRemoved {
				t.Errorf("%s: a remote would keep using %+v", standing, view.Members[0])
			}
		})
	}
}

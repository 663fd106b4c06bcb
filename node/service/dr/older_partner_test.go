package dr

import (
	"testing"

	"vmctl/node/offsite"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestDoubtOutdatesAnOlderPartnerThatIsInSync(t *testing.T) {
	for _, isOlder := range []bool{false, true} {
		agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
			s := newShop(n)
			g := s.Guests.Get(n.MustCreate(agenttest.Spec("db", specs.ProtectRestart)))
			theirs := n.AddPeerGuest(agenttest.Spec("mail", specs.ProtectRestart))
			info := n.PeerInfo()
			if isOlder {
				info.SpecFields = nil
			}
			s.SetPeerInfo(info)
			s.Must(g.EnableFailoverToReplica(t.Context(), n.Core))

			s.Must(s.dr.doubtListed("hq", offsite.Listing{Guests: map[string]string{g.ID: "db", theirs: "mail"}}))
			s.dr.outdateOlderPartners(t.Context())
			if g.State().IsReplicaOutdatedConfirmed() != isOlder {
				t.Errorf("the partner is older: %v, but its replica is outdated: %v", isOlder, !isOlder)
			}
			warnings := s.Logged("dr-unguarded")
			if (len(warnings) == 1) != isOlder {
				t.Errorf("the other guest's owner is older: %v, and the warnings are %q", isOlder, warnings)
			}
		})
	}
}

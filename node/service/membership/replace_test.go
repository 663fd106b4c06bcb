package membership_test

import (
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/membership"
	"vmctl/node/transport"
)

// TestReusedNameKeepsOlderHostsOut covers release 0.3.0, which drops the installations from each roster that it writes or passes on.
func TestReusedNameKeepsOlderHostsOut(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.Must(n.Peers.Members.AdoptRoster(&records.Roster{
			Generation: 1, Version: 1, Shrunk: true, Members: []records.RosterMember{{Name: "a"}, {Name: "b"}}, Installations: map[string]uint64{"c": 2},
		}))
		info := n.PeerInfo()
		n.SetPeerInfo(info)
		if n.Reporter.GrowBlocker() != "" {
			t.Errorf("a pair of this release cannot grow: %s", n.Reporter.GrowBlocker())
		}
		info.MergesSettings = false
		n.SetPeerInfo(info)
		if !strings.Contains(n.Reporter.GrowBlocker(), "upgrade") {
			t.Errorf("the obstacle to growing is %q", n.Reporter.GrowBlocker())
		}
		n.WantRefusal(membership.CheckMayJoin(n.Membership, t.Context(), transport.JoinRequest{Node: "d", Seats: true}), api.Conflict, "upgrade")
	})
}

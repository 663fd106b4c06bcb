package status_test

import (
	"testing"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// TestNoFallbackOutsideThePair checks that a former partner does not describe the promotion of a replica that it no longer has.
func TestNoFallbackOutsideThePair(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		g := n.Guests.Get(n.AddPeerGuest(agenttest.Spec("web", specs.ProtectRestart)))
		g.SetReplicaRecoveryPoint(records.ReplicaRecoveryPoint{To: api.FallbackNothing})
		if why, err := n.Status.Why(t.Context(), "web"); err != nil || why.Fallback == nil {
			t.Errorf("the partner has no fallback (%v)", err)
		}
		g.LeaveSeat()
		if why, err := n.Status.Why(t.Context(), "web"); err != nil || why.Fallback != nil {
			t.Errorf("a node outside the pair has the fallback %+v (%v)", why.Fallback, err)
		}
	})
}

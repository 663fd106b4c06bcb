package topology_test

import (
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/topology"
	"vmctl/vm/specs"
)

// labelPeer gives node b the label rack=1. Node a has none.
func labelPeer(n *agenttest.Agent) {
	info := n.PeerInfo()
	info.Labels = map[string]string{"rack": "1"}
	n.SetPeerInfo(info)
}

func wantWarning(t *testing.T, warnings []string, text string) {
	t.Helper()
	if !slices.ContainsFunc(warnings, func(warning string) bool { return strings.Contains(warning, text) }) {
		t.Errorf("no warning says %q: %q", text, warnings)
	}
}

func TestHostLabelsInAPair(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		labelPeer(n)
		spec := agenttest.Spec("db", specs.ProtectNone)
		spec.Recovery.HostLabels = []string{"rack=1"}
		if placed, err := n.Topology.PlaceGuest(t.Context(), spec); err != nil || placed.Node != "b" {
			t.Errorf("the guest is placed on %q (%v), want b", placed.Node, err)
		}
		_, err := n.Creator.Create(t.Context(), spec, false)
		n.WantRefusal(err, api.Conflict, "--node b")
		n.WantRefusal(n.Topology.CheckNewOwner(topology.NewGuest{Spec: spec, IsCopy: true}), api.Conflict, "--node b")

		spec.Recovery.HostLabels = []string{"rack=2"}
		_, err = n.Creator.Create(t.Context(), spec, false)
		n.WantRefusal(err, api.Conflict, "no other available node")
		n.Must(n.Topology.CheckNewOwner(topology.NewGuest{Spec: spec, IsCopy: true}))
		v, err := n.Creator.Create(t.Context(), spec, true)
		n.Must(err)
		wantWarning(t, v.Warnings, "db is on node a, which lacks its host label rack=2")

		_, err = n.Topology.CheckDestination(n.Guests.Get(v.UUID), "b", false)
		n.WantRefusal(err, api.Conflict, "node b lacks the host label rack=2")
		v, err = n.Editor.Change(t.Context(), "db", []byte(`{"recovery": {"host_labels": ["rack=1"]}}`), false)
		n.Must(err)
		wantWarning(t, v.Warnings, "`vmctl migrate db` moves it")
		_, err = n.Topology.CheckDestination(n.Guests.Get(v.UUID), "b", false)
		n.Must(err)

		v, err = n.Editor.Change(t.Context(), "db", []byte(`{"recovery": {"host_labels": ["rack=3"]}}`), false)
		n.Must(err)
		if want := "db is on node a, which lacks its host label rack=3"; !slices.Equal(v.Warnings, []string{want}) {
			t.Errorf("no node has the label, so no migration helps; the warnings are %q", v.Warnings)
		}
	})
}

func TestAntiAffinityInAPair(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustCreate(agenttest.Spec("one", specs.ProtectNone))
		spec := agenttest.Spec("two", specs.ProtectNone)
		spec.Recovery.ApartFrom = []string{"one"}
		if placed, err := n.Topology.PlaceGuest(t.Context(), spec); err != nil || placed.Node != "b" {
			t.Errorf("the guest is placed on %q (%v), want b", placed.Node, err)
		}
		v, err := n.Creator.Create(t.Context(), spec, false)
		n.Must(err)
		wantWarning(t, v.Warnings, "anti-affinity")
	})
}

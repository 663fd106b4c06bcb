package topology_test

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/topology"
	"vmctl/vm/specs"
)

// TestPairHasNothingToChoose checks that a new guest stays on this node, and that a copy forgets the replica node of
// its original, which may be at another site.
func TestPairHasNothingToChoose(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		spec := agenttest.Spec("web", specs.ProtectRestart)
		spec.Recovery.Home, spec.Protection.ReplicaOn = "b", "c"
		if placed, err := n.Topology.PlaceGuest(t.Context(), spec); err != nil || placed.Node != "a" {
			t.Errorf("the guest is placed on %q (%v), want a", placed.Node, err)
		}
		for isCopy, want := range map[bool]string{false: "c", true: ""} {
			claimed, release, err := n.Topology.Current().ClaimNewGuest(t.Context(), topology.NewGuest{Spec: spec, IsCopy: isCopy})
			n.Must(err)
			if release(); claimed.Protection.ReplicaOn != want {
				t.Errorf("copy %t: replica_on is %q, want %q", isCopy, claimed.Protection.ReplicaOn, want)
			}
		}
	})
}

func TestPairMigratesOnlyToThePeer(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		g := n.Guests.Get(n.MustCreate(agenttest.Spec("web", specs.ProtectNone)))
		prepare := func(to string) error {
			status := api.Migration{To: n.Peers.PartnerOf(g.ID)}
			return n.Topology.Current().PrepareDestination(t.Context(), g, api.MigrationOptions{To: to}, &status, func(api.Migration) {})
		}
		n.Must(prepare(""))
		n.Must(prepare("b"))
		n.WantRefusal(prepare("c"), api.NotFound, `no other node is named "c"`)
	})
}

// TestPairMigratesToItsPresentPeer covers a peer that joins or leaves while a migration begins. A destination other
// than the partner would make the migration end as a passed dry run, which a drain takes for success.
func TestPairMigratesToItsPresentPeer(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		g := n.Guests.Get(n.MustCreate(agenttest.Spec("web", specs.ProtectNone)))
		for _, former := range []string{"", "c"} {
			status := api.Migration{To: former}
			n.Must(n.Topology.Current().PrepareDestination(t.Context(), g, api.MigrationOptions{}, &status, func(api.Migration) {}))
			if status.To != "b" {
				t.Errorf("the destination is %q, want b", status.To)
			}
		}
	})
}

func TestDrainNeedsThePeer(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		if err := n.Topology.Current().CheckDrainable(t.Context()); err == nil || !strings.Contains(err.Error(), "has no partner") {
			t.Errorf("a standalone node: %v", err)
		}
	})
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.Site.Inject(agenttest.AgentKill, "b")
		if err := n.Topology.Current().CheckDrainable(t.Context()); err == nil || !strings.Contains(err.Error(), "node b does not answer") {
			t.Errorf("a pair: %v", err)
		}
	})
}

// TestOrphanOfAPair checks that an orphan is not taken from a peer that owns it or cannot be asked, and that its epoch
// is the highest that anybody knows.
func TestOrphanOfAPair(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		g := n.Guests.Get(n.AddPeerGuest(agenttest.Spec("db", specs.ProtectNone)))
		pair, orphan := n.Topology.Current(), topology.Orphan{Name: "db", Guest: g, Label: records.GuestMetadataFile{Epoch: 4}}
		n.Site.CutLink("a", "b")
		if _, err := pair.LastEpochOf(t.Context(), orphan); err == nil {
			t.Error("the orphan has an epoch without the peer's answer")
		}
		n.Site.Heal()
		time.Sleep(time.Second)
		_, err := pair.LastEpochOf(t.Context(), orphan)
		n.WantRefusal(err, api.Conflict, "belongs to node b")

		n.Must(n.Peer.Do("db", api.Kill))
		_, err = n.Peer.Client.Migrate(t.Context(), "db", api.MigrationOptions{To: "a"}, func(api.Migration) error { return nil })
		n.Must(err)
		for _, c := range []struct {
			isPeerOff   bool
			label, want uint64
		}{{false, 1, 2}, {false, 4, 4}, {true, 1, 2}, {true, 4, 4}} {
			orphan.OthersAreOff, orphan.Label.Epoch = c.isPeerOff, c.label
			if c.isPeerOff {
				n.Site.CutLink("a", "b")
			}
			if epoch, err := pair.LastEpochOf(t.Context(), orphan); err != nil || epoch != c.want {
				t.Errorf("%+v: epoch %d (%v)", c, epoch, err)
			}
		}
		n.Site.Heal()
		n.Must(pair.ConfirmOwner(t.Context(), g, 2))
		n.WantRefusal(pair.ConfirmOwner(t.Context(), g, 8), api.Unreachable, "node b has not confirmed")
	})
}

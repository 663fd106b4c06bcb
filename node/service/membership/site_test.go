package membership_test

import (
	"slices"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

// wantMembers checks the nodes of a cluster, and that its etcd works.
func wantMembers(n *agenttest.Agent, want ...string) {
	n.T.Helper()
	time.Sleep(20 * time.Second)
	cluster, err := n.Client.Cluster(n.T.Context())
	n.Must(err)

	nodes := slices.Sorted(slices.Values(n.Peers.AllNodes()))
	if !slices.Equal(nodes, want) || cluster.Etcd.Problem != "" {
		n.T.Errorf("the nodes are %q, want %q; etcd is %+v", nodes, want, cluster.Etcd)
	}
}

func TestRemoveADeadHost(t *testing.T) {
	agenttest.WithSite(t, 4, func(t *testing.T, s *agenttest.Site) {
		time.Sleep(10 * time.Second)
		s.Inject(agenttest.PowerCut, "c")
		time.Sleep(5 * time.Second)

		s.Must(errorOf(s.A.Client.RemoveNode(t.Context(), "c", true)))
		wantMembers(s.B, "a", "b", "d")

		s.Start("c")
		wantMembers(s.B, "a", "b", "d")
	})
}

func TestGuestRunsWhileEtcdHasNoQuorum(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		id := s.A.MustRun(agenttest.Spec("web", specs.ProtectNone))
		time.Sleep(10 * time.Second)

		s.Inject(agenttest.PowerCut, "b", "c")
		time.Sleep(10 * time.Second)
		s.WantExecution(id, vmtest.Execution{Host: "a", Boot: 1})
		s.A.WantRefusal(errorOf(s.A.Creator.Create(t.Context(), agenttest.Spec("db", specs.ProtectNone), false)), api.Unreachable, "etcd")

		s.Start("b", "c")
		wantMembers(s.A, "a", "b", "c")
	})
}

func TestRevokedHostStaysOut(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		time.Sleep(10 * time.Second)
		s.Inject(agenttest.PowerCut, "c")
		time.Sleep(5 * time.Second)
		s.Must(errorOf(s.A.Client.Revoke(t.Context(), api.RevokeOptions{Node: "c"})))

		s.Start("c")
		time.Sleep(20 * time.Second)
		if s.A.Peers.IsReachable("c") || s.B.Peers.IsReachable("c") || !s.A.Peers.IsReachable("b") {
			t.Errorf("a reaches %q, and b reaches %q", s.A.Peers.Reachable(), s.B.Peers.Reachable())
		}
	})
}

package membership_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/protocol"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

const stepForOldHost = "node b runs vmctl 0.4.0 or older, and is refused: install the package of 0.5.0 there"

// infoOf040 is what a host of 0.4.0 advertises: it states no protocol, and does not know locks.
func infoOf040(info cluster.NodeInfo) cluster.NodeInfo {
	info.Protocol = protocol.Unknown
	info.SpecFields = slices.DeleteFunc(slices.Clone(protocol.OwnNodeFlags.SpecFields), func(field string) bool { return field == "locked" })
	return info
}

// withOldPartner runs test with the guest web on node a, and db on node b, which is too old.
func withOldPartner(t *testing.T, test func(t *testing.T, s *agenttest.Site, db string)) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
		db := s.B.MustRun(agenttest.Spec("db", specs.ProtectResume))
		time.Sleep(10 * time.Second)

		s.B.PretendInfo(infoOf040(s.A.Peers.Info("b")))
		s.A.Restart()
		time.Sleep(time.Minute)
		test(t, s, db)
	})
}

// After its removal, its guests could be started here while they still run there.
func TestHostThatIsTooOldIsRemovedOnlyWhenItIsOff(t *testing.T) {
	withOldPartner(t, func(t *testing.T, s *agenttest.Site, db string) {
		for _, confirmOff := range []bool{true, false} {
			_, err := s.A.Client.RemoveNode(t.Context(), "b", confirmOff)
			s.A.WantRefusal(err, api.Conflict, stepForOldHost)
		}
		s.WantExecution(db, vmtest.Execution{Host: "b", Boot: 1})

		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(time.Minute)
		_, err := s.A.Client.RemoveNode(t.Context(), "b", true)
		s.Must(err)
	})
}

// The advice for a silent host is to wait, or to confirm that it is off. Neither helps with one that is refused.
func TestHostThatIsTooOldIsNotCalledSilent(t *testing.T) {
	withOldPartner(t, func(t *testing.T, s *agenttest.Site, _ string) {
		status, err := s.A.Client.Status(t.Context())
		s.Must(err)
		if !strings.Contains(status.Summary, "its owner b runs a release of vmctl that is too old") {
			t.Errorf("the status is %q", status.Summary)
		}

		upgrade, err := s.A.Client.Upgrade(t.Context())
		s.Must(err)
		if !strings.Contains(upgrade.Hosts[1].Unfit, stepForOldHost) {
			t.Errorf("the status of the upgrade is %+v", upgrade.Hosts[1])
		}

		_, stopErr := s.A.Client.Act(t.Context(), "db", api.Stop, 0)
		_, migrateErr := s.A.Client.Migrate(t.Context(), "web", api.MigrationOptions{To: "b"}, agenttest.IgnoreProgress)
		_, growErr := s.A.Client.Grow(t.Context(), api.GrowOptions{})
		for command, err := range map[string]error{"stop": stopErr, "migrate": migrateErr, "grow": growErr} {
			if err == nil || api.AsError(err).Code != api.Conflict || !strings.Contains(err.Error(), stepForOldHost) {
				t.Errorf("%s: %v", command, err)
			}
		}
	})
}

// A host of 0.4.0 admits another exactly as one of 0.5.0 does, so only its first records reveal it.
func TestJoinWarnsOfMemberThatIsTooOld(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		s := n.Site
		old := s.AddHost("b")
		old.PretendInfo(infoOf040(cluster.NodeInfo{}))
		_, err := old.Client.Init(t.Context(), "shop")
		s.Must(err)
		token, err := old.Client.NewToken(t.Context())
		s.Must(err)

		view, err := n.Client.Join(t.Context(), old.Addr(), token.Token)
		s.Must(err)
		if !strings.Contains(strings.Join(view.Warnings, " "), stepForOldHost) {
			t.Errorf("the join warns of %q", view.Warnings)
		}
	})
}

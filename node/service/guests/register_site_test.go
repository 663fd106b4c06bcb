package guests_test

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestRemovedHostOffersNoGuestForRegistration(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		s.B.MustRun(agenttest.Spec("web", specs.ProtectNone))
		time.Sleep(settleTime)
		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(time.Minute)
		clitest.MustRun(s.A, "vmctl cluster remove --confirm-off b")
		s.Start("b")
		time.Sleep(time.Minute)

		listed := clitest.MustRun(s.B, "vmctl vm register")
		if !strings.Contains(listed, "no: the cluster does not accept this host") {
			t.Errorf("the removed host lists:\n%s", listed)
		}
	})
}

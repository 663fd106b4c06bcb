package topology_test

import (
	"testing"
	"time"

	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestRemovalIsFinalOnceThePartnerKnows(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		spec := agenttest.Spec("web", specs.ProtectRestart)
		spec.Protection.ReplicaOn = "b"
		id := s.A.MustRun(spec)
		time.Sleep(10 * time.Second)
		wantFinal := func(want bool, hosts ...string) {
			t.Helper()
			for _, host := range hosts {
				isFinal, err := s.Agent(host).Topology.AwaitFinalRemoval(t.Context(), id)
				if isFinal != want || err != nil {
					t.Errorf("on %s, the removal is final: %t, want %t: %v", host, isFinal, want, err)
				}
			}
		}
		wantFinal(false, "a", "b", "c")

		s.Inject(agenttest.Isolation, "b")
		s.Must(s.A.Client.Remove(t.Context(), "web", true))
		time.Sleep(5 * time.Second)
		wantFinal(false, "a", "b", "c")

		s.Heal()
		time.Sleep(10 * time.Second)
		wantFinal(true, "a", "b", "c")
	})
}

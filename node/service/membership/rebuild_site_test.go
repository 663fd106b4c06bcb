package membership_test

import (
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

func TestSurvivorRebuildsTheCluster(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		id := s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
		time.Sleep(3 * time.Second)
		s.Inject(agenttest.PowerCut, "b", "c")
		time.Sleep(20 * time.Second)
		s.WantExecution(id, vmtest.Execution{})

		_, err := s.A.Client.Rebuild(t.Context(), api.RebuildOptions{ConfirmOff: []string{"b"}})
		s.A.WantRefusal(err, api.Unsafe, "confirm")

		_, err = s.A.Client.Rebuild(t.Context(), api.RebuildOptions{ConfirmOff: []string{"b", "c"}})
		s.Must(err)
		s.A.MustRun(agenttest.Spec("new", specs.ProtectNone))

		for _, lost := range []string{"b", "c"} {
			_, err = s.A.Client.RemoveNode(t.Context(), lost, true)
			s.Must(err)
		}
		_, err = s.A.Client.Promote(t.Context(), "web", true)
		s.Must(err)
		time.Sleep(5 * time.Second)
		s.WantExecution(id, vmtest.Execution{Host: "a", Boot: 1})
	})
}

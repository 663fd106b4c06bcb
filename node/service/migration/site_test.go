package migration_test

import (
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

func TestShutdownOfANodeMigratesItsGuests(t *testing.T) {
	for _, hosts := range []int{2, 3} {
		agenttest.WithSite(t, hosts, func(t *testing.T, s *agenttest.Site) {
			id := s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
			time.Sleep(10 * time.Second)
			partner := s.A.Peers.PartnerOf(id)

			_, err := s.A.Client.Shutdown(t.Context())
			s.Must(err)
			s.WantExecution(id, vmtest.Execution{Host: partner, Boot: 1})
		})
	}
}

func TestEitherHostStartsTheSiteAfterItsShutdown(t *testing.T) {
	for _, first := range []string{"a", "b"} {
		agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
			id := s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
			time.Sleep(2 * time.Second)
			_, err := s.B.Client.ShutDownCluster(t.Context(), api.ClusterShutdownOptions{})
			s.Must(err)
			s.WantExecution(id, vmtest.Execution{})

			time.Sleep(time.Second)
			s.Inject(agenttest.PowerCut, "a", "b", agenttest.WitnessHost)
			s.Start(agenttest.WitnessHost, first)
			time.Sleep(time.Minute)
			s.WantExecution(id, vmtest.Execution{Host: first, Boot: 2})
		})
	}
}

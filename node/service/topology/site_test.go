package topology_test

import (
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

func TestGuestOutlivesTwoOfFourHosts(t *testing.T) {
	agenttest.WithSite(t, 4, func(t *testing.T, s *agenttest.Site) {
		_, err := s.A.Client.SetClusterOptions(t.Context(), api.ClusterOptions{ReprotectAfterSeconds: 10})
		s.Must(err)
		id := s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
		time.Sleep(10 * time.Second)

		owner := s.A
		for range 2 {
			partner := owner.Peers.PartnerOf(id)
			s.Inject(agenttest.PowerCut, owner.Node)
			time.Sleep(40 * time.Second)
			s.WantExecution(id, vmtest.Execution{Host: partner, Boot: 1})
			owner = s.Agent(partner)
		}
	})
}

func TestReplicaAvoidsAHostInMaintenance(t *testing.T) {
	for drained, want := range map[string]string{"b": "c", "c": "b"} {
		agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
			_, err := s.Agent(drained).Client.Maintenance(t.Context(), true)
			s.Must(err)

			id := s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
			if partner := s.A.Peers.PartnerOf(id); partner != want {
				t.Errorf("with %s in maintenance, the replica is on %q", drained, partner)
			}
		})
	}
}

func TestNameIsUniqueDespiteAPartition(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		time.Sleep(10 * time.Second) // for etcd to get its three members
		s.Inject(agenttest.Isolation, "c")
		time.Sleep(5 * time.Second)
		s.A.MustCreate(agenttest.Spec("web", specs.ProtectNone))

		_, err := s.C.Creator.Create(t.Context(), agenttest.Spec("web", specs.ProtectNone), false)
		s.C.WantRefusal(err, api.Unreachable, "etcd")
	})
}

package topology_test

import (
	"testing"
	"time"

	"vmctl/node/api"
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
				isFinal, err := s.Agent(host).Topology.AwaitUUIDFree(t.Context(), id)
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

// TestGuestIsNotRecreatedBesideItsFormerSelf splits four hosts, so that the owner keeps etcd while the partner and the witness
// take the guest over. The site fails the test if a UUID runs twice.
func TestGuestIsNotRecreatedBesideItsFormerSelf(t *testing.T) {
	agenttest.WithSite(t, 4, func(t *testing.T, s *agenttest.Site) {
		spec := agenttest.Spec("web", specs.ProtectRestart)
		spec.Protection.ReplicaOn = "b"
		spec.UUID = s.A.MustRun(spec)
		time.Sleep(10 * time.Second)

		for _, near := range []string{"a", "c"} {
			s.CutLink(near, "b")
			s.CutLink(near, "d")
		}
		s.Must(s.A.Client.Remove(t.Context(), "web", true))
		spec.Protection.ReplicaOn = "c"
		created, err := s.A.Creator.Create(t.Context(), spec, false)
		s.Must(err)
		s.Must(s.A.Do("web", api.Start))
		time.Sleep(10 * time.Second)

		if created.UUID == spec.UUID || len(created.Warnings) == 0 {
			t.Fatalf("the guest has UUID %s and the warnings %q, want a new UUID and a warning", created.UUID, created.Warnings)
		}

		// Neither guest replaces the other.
		s.Heal()
		time.Sleep(time.Minute)
		for id, host := range map[string]string{spec.UUID: "b", created.UUID: "a"} {
			execution, isExecuting := s.QEMU.Execution(id)
			if !isExecuting || execution.Host != host {
				t.Errorf("guest %s does not run on %s: %+v", id, host, execution)
			}
		}
	})
}

// TestUUIDIsFreeOnceTheLostHostIsExpelled checks that a host that never returns does not keep a removed guest's UUID.
func TestUUIDIsFreeOnceTheLostHostIsExpelled(t *testing.T) {
	for lost, owner := range map[string]string{"a": "b", "b": "a"} {
		t.Run("without "+lost, func(t *testing.T) {
			agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
				spec := agenttest.Spec("web", specs.ProtectRestart)
				spec.Protection.ReplicaOn = "b"
				id := s.A.MustRun(spec)
				time.Sleep(10 * time.Second)

				s.Inject(agenttest.PowerCut, lost)
				time.Sleep(10 * time.Second)
				s.Must(s.Agent(owner).Client.Remove(t.Context(), "web", true))
				_, err := s.C.Client.RemoveNode(t.Context(), lost, true)
				s.Must(err)
				time.Sleep(10 * time.Second)

				for _, host := range []string{owner, "c"} {
					isFree, err := s.Agent(host).Topology.AwaitUUIDFree(t.Context(), id)
					if !isFree || err != nil {
						t.Errorf("on %s, the UUID is not free: %v", host, err)
					}
				}
			})
		})
	}
}

package guests_test

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestCutOffOwnerDoesNotConfirmTheEndOfProtection(t *testing.T) {
	for _, leaseSeconds := range []float64{20, 2} {
		agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
			_, err := s.A.Client.SetLease(t.Context(), leaseSeconds)
			s.Must(err)
			s.A.MustRun(agenttest.Spec("web", specs.ProtectRestart))
			time.Sleep(2 * time.Second)

			s.Inject(agenttest.Isolation, "a")
			s.A.WantRefusal(s.A.Set("web", "protection: {level: none}", false), api.Unreachable, "may be undone")

			v, err := s.A.Client.Act(t.Context(), "web", api.Kill, 0)
			if err != nil || len(v.Warnings) == 0 {
				t.Errorf("no warning that the partner, which knows the former level, may start the guest: %v", err)
			}
		})
	}
}

func TestProtectionEndsWithoutThePartner(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.A.MustRun(agenttest.Spec("web", specs.ProtectRestart))
		time.Sleep(2 * time.Second)

		s.Inject(agenttest.PowerCut, "b")
		s.Must(s.A.Set("web", "protection: {level: none}", false))
		v, err := s.A.Client.Act(t.Context(), "web", api.Kill, 0)
		if err != nil || len(v.Warnings) > 0 {
			t.Errorf("the witness knows of the change, but the kill says %q, %v", v.Warnings, err)
		}
	})
}

func TestStopWarnsIfAFailoverMayUndoIt(t *testing.T) {
	for _, verb := range []api.LifecycleOperation{api.Stop, api.Kill} {
		for cutOff, wantsWarning := range map[string]bool{"a": true, "b": false, agenttest.WitnessHost: false} {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				_, err := s.A.Client.SetLease(t.Context(), 10) // a frozen guest could not shut down
				s.Must(err)
				s.A.MustRun(agenttest.Spec("web", specs.ProtectRestart))
				time.Sleep(2 * time.Second)

				s.Inject(agenttest.Isolation, cutOff)
				v, err := s.A.Client.Act(t.Context(), "web", verb, 0)
				s.Must(err)
				if strings.Contains(strings.Join(v.Warnings, ""), "may start it again") != wantsWarning {
					t.Errorf("%s while %s is cut off warns: %q", verb, cutOff, v.Warnings)
				}
			})
		}
	}
}

func TestCreationEndsWithItsAgent(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		time.Sleep(time.Second)
		s.OnStep(func(step agenttest.Step) *agenttest.Fault {
			if step.String() != "a:commit:lease.Driver.persist" {
				return nil
			}
			return &agenttest.Fault{Kind: agenttest.AgentKill, Hosts: []string{"a"}}
		})

		result := make(chan error, 1)
		go func() {
			_, err := s.A.Creator.Create(t.Context(), agenttest.Spec("web", specs.ProtectRestart), false)
			result <- err
		}()
		select {
		case err := <-result:
			if err == nil {
				t.Error("the creation has succeeded without a lease record")
			}
		case <-time.After(time.Minute):
			t.Error("the creation waits for a guest whose goroutine has ended")
		}
	})
}

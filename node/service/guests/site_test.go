package guests_test

import (
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

func TestFailoverAtEachLevel(t *testing.T) {
	for level, want := range map[string]vmtest.Execution{
		specs.ProtectNone:    {},
		specs.ProtectRestart: {Host: "b", Boot: 2},
		specs.ProtectResume:  {Host: "b", Boot: 1},
	} {
		agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
			id := s.A.MustRun(agenttest.Spec("web", level))
			time.Sleep(2 * time.Second)

			s.Inject(agenttest.PowerCut, "a")
			time.Sleep(3 * time.Second)
			s.WantExecution(id, want)
		})
	}
}

func TestIsolatedOwnerYields(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		id := s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
		time.Sleep(2 * time.Second)

		s.Inject(agenttest.Isolation, "a")
		time.Sleep(5 * time.Second)
		s.WantExecution(id, vmtest.Execution{Host: "b", Boot: 1})

		s.Heal()
		time.Sleep(10 * time.Second)
		s.WantExecution(id, vmtest.Execution{Host: "b", Boot: 1})
		if owner := s.A.Show("web").Owner; owner != "b" {
			t.Errorf("the former owner takes %s for the owner", owner)
		}
	})
}

func TestCrashedGuestIsRestarted(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		spec := agenttest.Spec("web", specs.ProtectResume)
		spec.Restart.Policy = specs.RestartOnFailure
		id := s.A.MustRun(spec)
		time.Sleep(2 * time.Second)

		s.A.QEMU.Crash(id)
		time.Sleep(20 * time.Second)
		s.WantExecution(id, vmtest.Execution{Host: "a", Boot: 2})
	})
}

// The next agent cannot tell such a stop from one that the user has cancelled, so it leaves the guest alone.
func TestGuestOutlivesAnInterruptedStop(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		id := s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
		s.A.QEMU.OnPowerButton = func() bool { return false }
		go func() { _, _ = s.A.Client.Act(t.Context(), "web", api.Stop, time.Minute) }()
		time.Sleep(time.Second)

		s.A.Restart()
		time.Sleep(2 * time.Minute)
		s.WantExecution(id, vmtest.Execution{Host: "a", Boot: 1})

		s.Must(s.A.Do("web", api.Start))
		time.Sleep(time.Second)
		s.Inject(agenttest.PowerCut, "a")
		time.Sleep(3 * time.Second)
		s.WantExecution(id, vmtest.Execution{Host: "b", Boot: 1})
	})
}

func TestStalledPartnerHoldsNoGuestWithoutDisks(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		id := s.A.MustRun(agenttest.Spec("web", specs.ProtectRestart))
		time.Sleep(time.Second)
		s.Must(s.A.Do("web", api.Kill))
		time.Sleep(5 * time.Second)

		s.Stall(records.PurposeDisks)
		s.Must(s.A.Do("web", api.Start))
		s.WantExecution(id, vmtest.Execution{Host: "a", Boot: 2})
	})
}

func TestSuspendedGuestIsWoken(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		id := s.A.MustRun(agenttest.Spec("web", specs.ProtectRestart))
		time.Sleep(time.Second)

		s.A.QEMU.Suspend(id)
		time.Sleep(time.Second)
		s.WantExecution(id, vmtest.Execution{Host: "a", Boot: 1})
	})
}

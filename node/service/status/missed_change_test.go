package status_test

import (
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func wantRunningOn(s *agenttest.Site, id, host string) {
	s.T.Helper()
	execution, isExecuting := s.QEMU.Execution(id)
	if !isExecuting || execution.Host != host {
		s.T.Errorf("the guest does not run on %s: %+v", host, execution)
	}
}

func TestGuestFailsOverAfterTheWitnessHasMissedAChange(t *testing.T) {
	loseWitness := func(s *agenttest.Site) {
		time.Sleep(5 * time.Second)
		s.Inject(agenttest.PowerCut, agenttest.WitnessHost)
	}
	web := agenttest.Spec("web", specs.ProtectResume)

	for name, miss := range map[string]func(*agenttest.Site) (id string){
		"creation": func(s *agenttest.Site) string {
			loseWitness(s)
			return s.A.MustRun(web)
		},
		"start": func(s *agenttest.Site) string {
			id := s.A.MustCreate(web)
			loseWitness(s)
			s.Must(s.A.Do("web", api.Start))
			return id
		},
		"migration": func(s *agenttest.Site) string {
			id := s.B.MustRun(web)
			loseWitness(s)
			clitest.MustRun(s.B, "vmctl migrate web")
			return id
		},
	} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				id := miss(s)
				time.Sleep(15 * time.Second)

				s.Inject(agenttest.PowerCut, "a")
				s.Start(agenttest.WitnessHost)
				time.Sleep(20 * time.Second)
				wantRunningOn(s, id, "b")
			})
		})
	}
}

func TestPromotionIsNamedIfOnlyTheWitnessKnowsOfAStop(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		id := s.A.MustRun(agenttest.Spec("web", specs.ProtectRestart))
		time.Sleep(5 * time.Second)

		s.CutLink("a", "b")
		s.Must(s.A.Do("web", api.Kill))
		s.Inject(agenttest.PowerCut, "a")
		time.Sleep(20 * time.Second)

		advice := clitest.Find(clitest.Run(s.B, "vmctl status").Output(), "ha promote")
		if advice == "" {
			t.Error("the status names no promotion")
		}
		clitest.Follow(s.B, clitest.MustRun(s.B, "vmctl ha why web"), "--confirm-peer-off")
		wantRunningOn(s, id, "b")
	})
}

package membership_test

import (
	"slices"
	"testing"
	"time"

	"vmctl/node/service/agenttest"
)

func TestSpareWitnessIsWatched(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		wantAlarm := func(when string, want bool) {
			t.Helper()
			time.Sleep(time.Minute)
			for _, host := range s.Agents {
				if kinds := host.ActiveAlarmKinds(); slices.Contains(kinds, "spare-witness-lost") != want {
					t.Errorf("%s, %s has the alarms %q", when, host.Node, kinds)
				}
			}
		}

		time.Sleep(time.Minute)
		w := s.StartWitness(agenttest.WitnessHost)
		s.Must(errorOf(s.A.Client.AddWitness(t.Context(), w.Addr, w.Token())))
		wantAlarm("with a new witness", false)

		s.Inject(agenttest.PowerCut, agenttest.WitnessHost)
		wantAlarm("after its death", true)
		s.A.Restart()
		wantAlarm("after a restart of the agent", true)
		s.Start(agenttest.WitnessHost)
		wantAlarm("after its return", false)

		if raised := s.A.Logged("spare-witness-lost"); len(raised) != 1 {
			t.Errorf("the events are %q", raised)
		}
	})
}

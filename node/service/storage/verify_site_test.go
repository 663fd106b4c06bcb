package storage_test

import (
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func verify(s *agenttest.Site) error {
	_, err := s.A.Client.Verify(s.T.Context(), "web", agenttest.IgnoreProgress)
	return err
}

func act(s *agenttest.Site, verb api.LifecycleOperation) error {
	_, err := s.A.Client.Act(s.T.Context(), "web", verb, 0)
	return err
}

func TestVerificationSaysWhatHasInterruptedIt(t *testing.T) {
	for verb, reason := range map[api.LifecycleOperation]string{api.Reboot: "is starting or rebooting", api.Stop: "is stopped"} {
		t.Run(string(verb), func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
				time.Sleep(10 * time.Second)
				s.Must(verify(s))

				s.CutLink("a", "b") // so that the verification is still waiting for the partner
				result := make(chan error)
				go func() { result <- verify(s) }()
				time.Sleep(10 * time.Millisecond)

				s.Must(act(s, verb))
				s.A.WantRefusal(<-result, api.Conflict, reason)
			})
		})
	}
}

func TestVerificationOfARebootingGuestDoesNotAdviseAStart(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
		time.Sleep(10 * time.Second)

		s.CutLink("a", "b") // the boot waits until the replica is outdated
		s.CutLink("a", agenttest.WitnessHost)
		rebooted := make(chan error)
		go func() { rebooted <- act(s, api.Reboot) }()
		time.Sleep(500 * time.Millisecond)

		s.A.WantRefusal(verify(s), api.Conflict, "is starting or rebooting")
		s.Heal()
		s.Must(<-rebooted)
	})
}

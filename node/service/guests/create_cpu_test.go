package guests_test

import (
	"testing"
	"time"

	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestCreationDoesNotWaitForACPUProbeThatHasFailed(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		info := s.A.Peers.Info("b")
		info.QEMU = specs.QEMUCapabilities{Machines: []string{"pc-q35-7.2"}}
		s.B.PretendInfo(info)
		time.Sleep(time.Minute)

		began := time.Now()
		s.A.MustCreate(agenttest.Spec("web", specs.ProtectNone))
		if waited := time.Since(began); waited > time.Second { // by the test's simulated clock
			t.Errorf("the creation has waited for %v", waited)
		}
	})
}

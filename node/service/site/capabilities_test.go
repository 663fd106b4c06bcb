package site_test

import (
	"testing"

	"vmctl/node/service/agenttest"
	"vmctl/vm"
)

func TestCPUOfAHostThatIsOffOutlastsARestart(t *testing.T) {
	withSites(t, func(t *testing.T, s *agenttest.Site) {
		settle()
		s.Inject(agenttest.PowerCut, "b")
		s.A.Restart()
		settle()

		host := s.A.Hardware.WithPartner(vm.Host{}, "")
		others := host.OtherCapabilities
		if host.HasPeer {
			others = append(others, host.PeerCapabilities)
		}
		for _, other := range others {
			if !other.TCG.FeaturesKnown() {
				t.Errorf("a new guest's CPU is chosen without one of %+v", others)
			}
		}
	})
}

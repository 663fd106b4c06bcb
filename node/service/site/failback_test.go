package site_test

import (
	"testing"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
)

func TestGuestsReturnAfterAMaintenance(t *testing.T) {
	withSites(t, func(t *testing.T, s *agenttest.Site) {
		wantAtHome := runOnEachHost(s)
		clitest.MustRun(s.A, "vmctl node maintenance on")
		s.A.Restart()
		settle()
		clitest.MustRun(s.A, "vmctl node maintenance on")

		for range 2 {
			clitest.MustRun(s.A, "vmctl node maintenance off --failback")
			wantAtHome()
		}
	})
}

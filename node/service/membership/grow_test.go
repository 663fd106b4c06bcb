package membership_test

import (
	"testing"

	"vmctl/node/api"
	"vmctl/node/lease"
	"vmctl/node/service/agenttest"
)

func TestPairGrowsBeforeItsFirstHeartbeat(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		x := s.AddHost("x")
		_, err := x.Client.Init(t.Context(), "next")
		s.Must(err)
		s.Refuse(lease.ConnectionPurpose)
		s.Must(s.AddHost("y").Join(x))
		s.Heal()

		_, err = x.Client.Grow(t.Context(), api.GrowOptions{})
		s.Must(err)
	})
}

package balance_test

import (
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// The hosts report the load of the test machine, so the test does not depend on it.
func TestAdviceCoversAllHostsAndSparesAPinnedGuest(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		spec := agenttest.Spec("web", specs.ProtectResume)
		spec.Recovery.Pinned = true
		s.A.MustRun(spec)
		time.Sleep(10 * time.Second)
		_, err := api.LoadClient{Client: s.B.Client}.Balance(t.Context(), new(true))
		s.Must(err)

		advice, err := api.LoadClient{Client: s.A.Client}.Balance(t.Context(), nil)
		s.Must(err)
		if !advice.Auto || len(advice.Hosts) != 3 || advice.VM != "" {
			t.Errorf("the advice is %+v", advice)
		}
	})
}

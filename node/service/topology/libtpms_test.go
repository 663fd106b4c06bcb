package topology_test

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestPartnerWithAnOlderLibTPMSIsReported(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		spec := agenttest.Spec("windows", specs.ProtectRestart)
		spec.UUID = s.A.MustCreate(spec)
		spec.TPM = new(true) // the stand-in for QEMU has none
		s.A.Peers.SetOffer(specs.Offer{LibTPMS: 10})

		for _, release := range []int{9, 10} {
			s.B.Peers.SetOffer(specs.Offer{LibTPMS: release})
			time.Sleep(10 * time.Second)
			lacks := s.A.Peers.PartnerLacks(spec)
			if strings.Contains(lacks, "upgrade libtpms on node b") != (release < 10) {
				t.Errorf("with libtpms 0.%d, the partner lacks %q", release, lacks)
			}
		}
	})
}

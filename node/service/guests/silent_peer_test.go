package guests_test

import (
	"testing"

	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestSilentPeerCostsANewGuestNoDefault(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.LosePeer()
		n.Restart()

		office := n.Guests.Get(n.MustCreate(windowsSpec("office", specs.ProtectNone))).Spec()
		if office.Hotplug == nil || !*office.Hotplug || !office.HasGenerationID() {
			t.Errorf("hotplug is %v, and the generation ID %v", office.Hotplug, office.GenerationID)
		}
	})
}

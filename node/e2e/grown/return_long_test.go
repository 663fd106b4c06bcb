//go:build long

package grown

import (
	"testing"
	"time"
)

// TestFirstAnswerOfAReturnedHost asks a host as soon as its agent listens. It must neither report the others
// as unreachable, nor serve a command for a guest that has failed over.
func TestFirstAnswerOfAReturnedHost(t *testing.T) {
	c, ctx := newCluster(t, 3), t.Context()
	returned := c.Node("c")
	c.startFirmwareGuest(returned, "till", "restart")
	replica := c.waitProtected()["till"].Replica.Node
	c.lose(returned)
	c.waitFailedOver("till", returned)
	c.must(returned.PlugNetwork(ctx))
	c.must(returned.StartAgentNoWait())
	first, err := returned.API().Status(ctx)
	for deadline := time.Now().Add(patience); err != nil && time.Now().Before(deadline); {
		first, err = returned.API().Status(ctx)
	}
	c.must(err)
	for _, m := range first.Cluster.Members {
		if !m.Reachable {
			t.Errorf("%s is reported as unreachable", m.Name)
		}
	}
	if owner := first.VMs[0].Owner; owner != replica {
		t.Errorf("the guest's owner is reported as %q, but it has failed over to %s", owner, replica)
	}
}

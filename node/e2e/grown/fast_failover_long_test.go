//go:build long

package grown

import (
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// TestFastFailoverOnThreeHosts cuts the owner's power twice, with a change of pair in between. The third host votes.
func TestFastFailoverOnThreeHosts(t *testing.T) {
	const lease = 24 * time.Second // a failover within half of it cannot have waited for it
	c := newCluster(t, 3)
	c.run(c.A, "ha timing "+lease.String())
	c.startShop(c.A)
	c.run(c.A, "vm set "+lab.GuestName+" --protection ft --fast-failover")
	for round := range 2 {
		owner, replica := c.shopHosts()
		if round == 1 {
			for _, h := range c.Nodes() {
				if h != owner && h != replica {
					c.runSoon(owner, "vm set "+lab.GuestName+" --replica-on "+h.Name)
					c.expectOutput(owner, "vm show "+lab.GuestName, "on "+h.Name+", synced")
					replica = h
					break
				}
			}
		}
		_, err := owner.WaitForGuestState(t.Context(), patience, lab.FastFailoverInForce)
		c.must(err)
		cut := time.Now()
		c.must(owner.PowerCut(t.Context()))
		if took := c.expectShopOn(replica, cut); took > lease/2 {
			t.Errorf("failover %d took %v, so it has waited for the lease", round+1, took)
		}
		c.expectOutput(replica, "events", "fast-failover")
		c.must(owner.PowerOn(t.Context()))
		c.waitForEtcd()
	}
}

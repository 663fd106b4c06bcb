package grown

import (
	"testing"
)

// TestTwoPowerCuts checks that a guest survives the loss of its owner twice, because it gets a new
// replica in between.
func TestTwoPowerCuts(t *testing.T) {
	c := newCluster(t, 4)
	c.run(c.A, "cluster set --reprotect-after 5s")
	c.startShop(c.A)
	owner, replica := c.shopHosts()
	c.expectShopOn(replica, c.powerCut(owner))
	owner, replica = c.shopHosts()
	c.expectShopOn(replica, c.powerCut(owner))
}

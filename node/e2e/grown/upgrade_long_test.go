//go:build long

package grown

import (
	"strings"
	"testing"

	"vmctl/packaging/lab"
)

// TestUpgradeOfACluster upgrades a cluster of the latest release, whose guest has a disk in a pool, one node at a
// time. The guest must fail over from each version to the other, and what the release stored must stay valid.
func TestUpgradeOfACluster(t *testing.T) {
	c, ctx := newLab(t, 3), t.Context()
	released, err := lab.LatestRelease.BuildVmctl(ctx, repoRoot)
	c.must(err)
	for _, h := range c.Hosts() {
		h.SetAgentBinary(released)
	}
	c.form()
	for _, h := range c.LiveNodes() {
		c.run(h, "pool add fast dir:"+t.TempDir())
	}
	c.startShop(c.A, "--disk", "size=16M,pool=fast")
	upgrade := func(h *lab.Host) {
		t.Helper()
		c.must(h.KillAgent())
		h.SetAgentBinary(binary)
		c.must(h.StartAgent(ctx))
		c.waitProtected()
		c.waitForEtcd()
		c.expectOutput(h, "pool ls", "fast")
	}
	failOver := func() {
		t.Helper()
		owner, replica := c.shopHosts()
		c.expectShopOn(replica, c.powerCut(owner))
		c.powerOn(owner)
	}

	_, first := c.shopHosts()
	upgrade(first)
	failOver() // to the current version, whose new replica is on the release
	_, second := c.shopHosts()
	c.expectOutput(first, "status", "Until "+second.Name+" is upgraded")
	failOver() // and back to the release
	c.waitProtected()

	upgrade(second) // while it runs the guest
	if v := c.waitProtected()[lab.GuestName]; v.Owner != second.Name || v.Replica.Resync.Kind == "full" {
		t.Errorf("the upgrade of its owner moved the guest, or cost it its ledger: %+v, %+v", v, v.Replica.Resync)
	}
	for _, h := range c.LiveNodes() {
		if h != first && h != second {
			upgrade(h)
		}
	}
	if status := c.run(second, "status"); strings.Contains(status, "upgraded") {
		t.Errorf("all nodes are upgraded, but the status is: %s", status)
	}
	failOver()
	owner, _ := c.shopHosts()
	c.run(owner, "vm verify "+lab.GuestName)
}

//go:build long

package grown

import (
	"fmt"
	"strings"
	"testing"
)

// TestPlacementHolds follows two guests through a new rule, a drain with replicas and a shutdown.
func TestPlacementHolds(t *testing.T) {
	c := newCluster(t, 3)
	third := c.Node("c")
	for _, flags := range []string{"--node a vm create one --replica-on b", "--node b vm create two --replica-on a"} {
		c.run(c.A, flags+" --memory 32M --disk size=16M --protection restart --start")
		c.guests++
	}
	c.waitProtected()
	c.run(c.A, "vm set one --replica-on=")
	c.run(c.A, "vm set two --replica-on= --anti-affinity one")
	c.waitForPair("one", c.A, third)
	c.waitForPair("two", c.B, third)

	c.run(c.A, "--node c vm clone one copy")
	if v, err := third.API().VM(t.Context(), "copy"); err != nil || v.Owner != third.Name {
		t.Errorf("the clone is on %q (%v), want c", v.Owner, err)
	}
	c.expectRefusal(c.A, "--node a vm start copy", "it belongs to node c")
	c.run(c.A, "vm rm copy")

	if out := c.run(third, "node maintenance on --replicas"); strings.Count(out, "has its replica on another node") != 2 {
		t.Errorf("the drain has not moved both replicas:\n%s", out)
	}
	c.waitForPair("one", c.A, c.B)
	c.run(third, "node maintenance off")
	c.waitForPair("one", c.A, third)
	c.waitForPair("two", c.B, third)

	c.run(c.A, "--node c vm create three --memory 32M --disk size=16M --protection resume --start")
	c.guests++
	c.waitProtected()
	c.run(c.A, "--node c vm create idle --memory 32M --disk size=16M --protection restart")
	c.eventually(func() error {
		if v, err := third.API().VM(t.Context(), "idle"); err != nil || v.Redundancy == nil || !v.Redundancy.ReplicaCurrent {
			return fmt.Errorf("idle has no current replica: %+v, %v", v.Redundancy, err)
		}
		return nil
	})
	if out := c.run(third, "node shutdown"); strings.Count(out, "has its replica on another node") != 4 || strings.Contains(out, "of 5 guests") {
		t.Errorf("the shutdown has not moved the replicas of all four guests:\n%s", out)
	}
	if out, _ := c.A.RunVmctl(t.Context(), "status"); !strings.Contains(out, "NOT PROTECTED") || !strings.Contains(out, "third vote c") {
		t.Errorf("no vote is left for a failover, but:\n%s", out)
	}
	c.powerCut(third)
	for _, name := range []string{"one", "two", "three"} {
		if out := c.run(c.A, "vm show "+name); !strings.Contains(out, "synced") {
			t.Errorf("%s is not protected:\n%s", name, out)
		}
	}
}

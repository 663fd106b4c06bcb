//go:build long

package grown

import (
	"os"
	"strings"
	"testing"
)

// TestReplaceAHost gives a dead host's name to a new one, which then decides a failover. The former host stays shut out.
func TestReplaceAHost(t *testing.T) {
	c := newCluster(t, 3)
	third := c.Node("c")
	c.run(c.A, "--node a vm create till --memory 32M --disk 16M --protection restart --replica-on b --start")
	c.run(c.A, "--node c vm create scale --memory 32M --disk 16M")
	c.guests++
	c.waitProtected()
	c.lose(third)
	c.runSoon(c.A, "cluster remove c --confirm-off")
	former := third.StateDir() + ".former"
	c.must(os.Rename(third.StateDir(), former))
	c.powerOn(third)
	token := strings.TrimSpace(c.run(c.A, "cluster token"))
	c.run(third, "cluster join "+c.B.Addr+":7440 --token "+token)
	c.runSoon(c.A, "vm rm --force scale")
	c.waitForEtcd()
	c.waitProtected()

	c.powerCut(c.A)
	c.waitFailedOver("till", c.A)
	c.powerCut(third)
	c.must(os.RemoveAll(third.StateDir()))
	c.must(os.Rename(former, third.StateDir()))
	c.must(third.PowerOn(t.Context()))
	c.expectOutput(third, "status", "was removed or replaced as node c")
	c.expectOutput(c.B, "status", "the former host of c is running")
}

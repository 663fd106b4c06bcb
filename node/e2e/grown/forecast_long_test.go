//go:build long

package grown

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"vmctl/packaging/lab"
)

// expectPrediction waits until every connected node prints a line that matches, and all print the same.
func (c *cluster) expectPrediction(failed, pattern string) {
	c.t.Helper()
	c.eventually(func() error {
		first := ""
		for _, h := range c.connected() {
			out, err := h.RunVmctl(c.t.Context(), "ha", "what-if", failed)
			if err != nil || !regexp.MustCompile(pattern).MatchString(out) || first != "" && out != first {
				return fmt.Errorf("%s predicts no %q, or not the same as another node (%v):\n%s\n%s", h.Name, pattern, err, out, first)
			}
			first = out
		}
		return nil
	})
}

// adviceOf waits until the status of a host names a command for a guest, and returns its arguments.
func (c *cluster) adviceOf(h *lab.Host, guest string) string {
	c.t.Helper()
	c.expectOutput(h, "status", "ha promote "+guest)
	return regexp.MustCompile(`(?m)^ +vmctl (.*ha promote ` + guest + `.*)$`).FindStringSubmatch(c.run(h, "status"))[1]
}

// TestEveryHostPredictsAlike loses a third vote, and later a partner, and asks every remaining host.
func TestEveryHostPredictsAlike(t *testing.T) {
	c := newCluster(t, 3)
	third := c.Node("c")
	c.run(c.A, "--node a vm create till --memory 32M --disk 16M --protection restart --replica-on b --start")
	c.run(c.A, "--node a vm create night --memory 32M --disk 16M --protection restart --replica-on b --start")
	c.run(c.A, "--node b vm create kiosk --protection none --memory 32M --disk 16M")
	c.guests += 2
	c.waitProtected()
	c.run(c.A, "vm kill night")
	c.guests--
	c.waitProtected()
	c.expectPrediction("a", `kiosk +stays-stopped.*\nnight +startable.*\ntill +boots`)

	c.lose(third)
	c.expectPrediction("a", `till +stays-down .*LOST.*witness c does not answer`)
	c.expectPrediction("b", `till +halts`)
	c.expectOutput(c.A, "status", "not-protected")
	c.powerOn(third)
	c.waitProtected()
	c.eventually(func() error {
		if out := c.run(c.A, "status"); strings.Contains(out, "not-protected") {
			return fmt.Errorf("the alarm stands: %s", out)
		}
		return nil
	})

	c.lose(c.B)
	c.expectPrediction("a", `night +stays-down.*\ntill +stays-down .*LOST.*b does not answer`)
	if out := c.run(c.A, "vm show kiosk"); strings.Contains(out, "\nreplica") {
		t.Errorf("an unprotected guest has a replica:\n%s", out)
	}

	c.run(c.A, "vm kill till")
	c.run(c.A, "vm start till") // outdates the replica, so that it does not take over by itself
	c.lose(c.A)
	c.powerOn(c.B)
	c.run(third, c.adviceOf(third, "till"))
	c.expectOutput(c.B, "vm show till", "running")
}

// TestLastSurvivorFollowsStatus runs the commands that the last of three hosts prints.
func TestLastSurvivorFollowsStatus(t *testing.T) {
	c := newCluster(t, 3)
	guests := []string{"till", "db"}
	for _, name := range guests {
		c.run(c.A, "--node a vm create "+name+" --memory 32M --disk 16M --protection restart --replica-on b --start")
		c.guests++
	}
	c.waitProtected()
	c.lose(c.Node("c"), c.A)
	commands := []string{c.adviceOf(c.B, guests[0]), c.adviceOf(c.B, guests[1])}
	c.expectRefusal(c.B, "ha promote till --confirm-peer-off --remove-off-hosts", "node c does not answer")
	for i, name := range guests {
		if out := c.run(c.B, commands[i]); !strings.Contains(out, "running") {
			t.Errorf("%s does not run: %s", name, out)
		}
		c.eventually(func() error {
			if out := c.run(c.B, "status"); strings.Contains(out, "witness-lost") {
				return fmt.Errorf("an alarm names a removed node: %s", out)
			}
			return nil
		})
	}
}

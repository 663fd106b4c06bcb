//go:build long

package grown

import (
	"context"
	"flag"
	"fmt"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
	"vmctl/store/seedtest"
)

var chaosRounds = flag.Int("rounds", 8, "how many rounds of faults TestChaos injects")

// TestChaos combines random faults of four hosts with moves of guests and replicas. No guest may run
// twice or lose an acknowledged write. After each round the faults end, and all guests must be protected
// again without an operator.
func TestChaos(t *testing.T) {
	c, ctx, random := newCluster(t, 4), t.Context(), seedtest.NewRand()
	c.run(c.A, "cluster set --reprotect-after 5s")
	c.startShop(c.A)
	c.startWriter(c.B, "till")
	c.startFirmwareGuest(c.Node("c"), "scale", "resume")
	names := []string{lab.GuestName, "till", "scale"}
	try := func(h *lab.Host, command string) string { // the faults may well defeat a command
		limited, cancel := context.WithTimeout(ctx, 20*time.Second)
		defer cancel()
		_, err := h.RunVmctl(limited, strings.Fields(command)...)
		return fmt.Sprintf("%s: %v", command, err)
	}
	faults := []func(h, other *lab.Host) string{
		func(h, _ *lab.Host) string { c.powerCut(h); return "power cut" },
		func(h, _ *lab.Host) string { c.must(h.KillAgent()); return "agent killed" },
		func(h, _ *lab.Host) string { c.must(h.UnplugNetwork(ctx)); return "unplugged" },
		func(h, other *lab.Host) string {
			c.must(c.Partition(ctx, h, other))
			return "cut off from " + other.Name
		},
		func(h, other *lab.Host) string { c.must(h.DropPacketsFrom(ctx, other)); return "deaf to " + other.Name },
		func(h, other *lab.Host) string {
			return try(h, "migrate "+names[random.IntN(len(names))]+" --to "+other.Name)
		},
		func(h, other *lab.Host) string {
			return try(h, "vm set "+names[random.IntN(len(names))]+" --replica-on "+other.Name)
		},
	}
	for round := range *chaosRounds {
		c.waitProtected()
		for range 3 {
			if live := c.LiveNodes(); len(live) > 1 {
				order := random.Perm(len(live))
				h := live[order[0]]
				t.Logf("round %d, %s, %s: %s", round, time.Now().Format(time.TimeOnly), h.Name, faults[random.IntN(len(faults))](h, live[order[1]]))
			}
			time.Sleep(time.Duration(random.Int64N(int64(8 * time.Second))))
		}
		c.must(c.HealFaults(ctx))
		for _, h := range c.Nodes() {
			if h.HasAgentExited() {
				c.must(h.PowerOn(ctx))
			}
		}
	}
	owner, _ := c.shopHosts()
	_, err := c.WaitForGuestResponse(ctx, patience)
	c.must(err)
	_, err = owner.VerifyRunningGuestDisks(ctx, c.shop.UUID)
	c.must(err)
	c.expectNoWriteLost("till", writerLogs{})
	c.removeAllGuests()
}

//go:build long

package recorder_test

import (
	"flag"
	"fmt"
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/history"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

var (
	monthSeed = flag.Uint64("month.seed", 1, "selects the faults of TestMonth")
	monthDays = flag.Int("month.days", 30, "the length of TestMonth")
	monthCalm = flag.Duration("month.calm", 2*time.Minute, "the most calm time on each day of TestMonth; up to 23h")
)

// night cuts all power until the next morning. Unlike heartbeats, that time costs nothing to simulate.
func (tr *trial) night(morning time.Time) {
	hosts := []string{}
	if len(tr.Agents) == 2 {
		hosts = append(hosts, agenttest.WitnessHost)
	}
	for _, n := range tr.Agents {
		hosts = append(hosts, n.Node)
	}

	// The audit event makes all hosts store how far they have watched, which would otherwise take up to ten minutes.
	clitest.MustRun(tr.A, "vmctl vm set kiosk --description "+morning.Format(time.DateOnly))
	time.Sleep(time.Second)
	tr.stopLooking()
	tr.Inject(agenttest.PowerCut, hosts...)
	tr.setScene(second{isOff: true})
	tr.look()

	time.Sleep(time.Until(morning))
	tr.startLooking()
	tr.step(func() {
		tr.setScene(second{})
		tr.Start(hosts...)
	})
}

// TestMonth gives a site three faults or commands each day, and switches it off every night.
func TestMonth(t *testing.T) {
	for _, hosts := range []int{2, 3} {
		t.Run(fmt.Sprintf("%d hosts", hosts), func(t *testing.T) {
			agenttest.WithSite(t, hosts, func(t *testing.T, s *agenttest.Site) {
				tr := newTrial(t, s, *monthSeed)
				for day := range *monthDays {
					for _, fault := range tr.faults()[:3] {
						tr.step(fault)
						tr.wait(0, time.Second+*monthCalm/3)
					}
					tr.night(tr.began.AddDate(0, 0, day+1))
				}
				tr.checkThroughReplacements()
			})
		})
	}
}

func TestIdleSiteWritesOnlyCheckpoints(t *testing.T) {
	commits := countCommits(t)
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		began := time.Now()
		s.A.MustRun(agenttest.Spec("web", specs.ProtectRestart))
		time.Sleep(90 * time.Second)

		before := commits()
		time.Sleep(2 * history.CheckpointInterval)
		if count := commits() - before; count != 2*2 {
			t.Errorf("two idle hosts have written %d times", count)
		}

		s.Inject(agenttest.PowerCut, "a", "b")
		s.Start("b")
		time.Sleep(time.Second)
		web := reportOf(s.B, began).Guests[0]
		if web.UnknownSeconds > 90+tolerance {
			t.Errorf("after a power cut of both hosts, the report has %+v", web.Times)
		}
	})
}

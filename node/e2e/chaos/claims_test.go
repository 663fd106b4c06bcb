//go:build long

package chaos

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// claims records what the nodes report through the API, as a user would see it: which node runs the
// guest in which epoch, and which checkpoints the peer has committed.
type claims struct {
	mu             sync.Mutex
	owners         map[uint64]string    // node name by epoch
	checkpoints    []reportedCheckpoint // in the order they were reported
	checkedPeriods int                  // number of the guest's run periods already checked
	violations     []string
}

// reportedCheckpoint is a checkpoint as the owner reported it.
type reportedCheckpoint struct {
	node            string
	epoch, sequence uint64
	taken, reported time.Time
}

// claimsInterval is how often the nodes are polled.
const claimsInterval = 250 * time.Millisecond

// watchClaims polls both nodes until ctx is done.
func (c *chaos) watchClaims(ctx context.Context) {
	var tasks sync.WaitGroup
	defer tasks.Wait()
	for _, h := range []*lab.Host{c.A, c.B} {
		tasks.Go(func() {
			ticker, client := time.NewTicker(claimsInterval), h.API()
			defer ticker.Stop()
			defer client.Close()
			for {
				select {
				case <-ctx.Done():
					return
				case <-ticker.C:
				}
				callCtx, cancel := context.WithTimeout(ctx, time.Second)
				v, err := client.VM(callCtx, c.vm.UUID)
				cancel()
				if err != nil || v.Owner != h.Name || v.State != "running" {
					continue
				}
				s := reportedCheckpoint{node: h.Name, epoch: v.Epoch, reported: time.Now()}
				if v.Checkpoint != nil {
					s.sequence, s.taken = v.Checkpoint.Sequence, v.Checkpoint.Time.Time
				}
				c.claims.record(s)
			}
		})
	}
}

// record stores one report from a node that claims to run the guest.
func (l *claims) record(s reportedCheckpoint) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.owners == nil {
		l.owners = map[uint64]string{}
	}
	if before, known := l.owners[s.epoch]; known && before != s.node {
		l.violations = append(l.violations, fmt.Sprintf("both %s and %s say that they run the guest under epoch %d", before, s.node, s.epoch))
	}
	l.owners[s.epoch] = s.node
	if n := len(l.checkpoints); s.sequence != 0 && (n == 0 || l.checkpoints[n-1].sequence != s.sequence || l.checkpoints[n-1].epoch != s.epoch) {
		l.checkpoints = append(l.checkpoints, s)
	}
}

// check returns the violations since the last call. There are two kinds:
//   - Both nodes reported running the guest in the same epoch.
//   - The guest resumed from a state older than a checkpoint that was reported before the resume.
func (l *claims) check(runPeriods []lab.GuestRunPeriod, counterAt func(time.Time) uint64) (violations []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := max(l.checkedPeriods, 1); i < len(runPeriods); i++ {
		before, now := runPeriods[i-1], runPeriods[i]
		if before.BootID != now.BootID {
			continue // the guest rebooted
		}
		for _, s := range l.checkpoints {
			if s.taken.Before(before.FirstSeen) || s.reported.After(now.FirstSeen) {
				continue
			}
			if minCounter := counterAt(s.taken); now.FirstStep < minCounter {
				violations = append(violations, fmt.Sprintf(
					"the guest went on on %s at counter %d, but checkpoint %d of epoch %d, which %s reported at %s, has counter %d",
					now.Node, now.FirstStep, s.sequence, s.epoch, s.node, s.reported.Format("15:04:05.000"), minCounter))
			}
		}
	}
	l.checkedPeriods = len(runPeriods)
	violations = append(violations, l.violations...)
	l.violations = nil
	return violations
}

// summary returns the statistics of the run.
func (c *chaos) summary() string {
	resumed, booted := 0, 0
	runPeriods := c.recorder.GuestRunPeriods()
	for i := 1; i < len(runPeriods); i++ {
		if runPeriods[i].BootID == runPeriods[i-1].BootID {
			resumed++
		} else {
			booted++
		}
	}
	c.claims.mu.Lock()
	defer c.claims.mu.Unlock()
	return fmt.Sprintf("%d records of the guest heard; it was resumed elsewhere %d times and booted anew %d times; %d epochs, %d checkpoints reported",
		c.recorder.GuestDatagramCount(), resumed, booted, len(c.claims.owners), len(c.claims.checkpoints))
}

// TestClaimsCheck proves that claims.check detects violations, and reports each only once.
func TestClaimsCheck(t *testing.T) {
	at := func(s int) time.Time { return time.Unix(int64(s), 0) }
	runPeriods := []lab.GuestRunPeriod{
		{Node: "a", FirstSeen: at(1), LastSeen: at(10), FirstStep: 1, LastStep: 90, BootID: "x"},
		{Node: "b", FirstSeen: at(13), LastSeen: at(20), FirstStep: 80, LastStep: 160, BootID: "x"},
		{Node: "b", FirstSeen: at(30), LastSeen: at(40), FirstStep: 1, LastStep: 100, BootID: "y"},
	}
	counterAt := func(t time.Time) uint64 { return uint64(t.Unix()) * 10 }
	for name, test := range map[string]struct {
		checkpoint reportedCheckpoint
		violations int
	}{
		"an older checkpoint":                   {reportedCheckpoint{"a", 1, 5, at(7), at(8)}, 0},
		"a newer checkpoint":                    {reportedCheckpoint{"a", 1, 6, at(9), at(10)}, 1},
		"one that was never reported":           {reportedCheckpoint{"a", 1, 6, at(9), at(14)}, 0},
		"the peer's, after it went on":          {reportedCheckpoint{"b", 2, 1, at(14), at(15)}, 0},
		"the same epoch claimed by the other":   {reportedCheckpoint{"b", 1, 1, at(14), at(15)}, 1},
		"before a boot, which loses the memory": {reportedCheckpoint{"b", 2, 9, at(19), at(20)}, 0},
	} {
		var l claims
		l.record(reportedCheckpoint{node: "a", epoch: 1, reported: at(2)})
		l.record(test.checkpoint)
		if violations := l.check(runPeriods, counterAt); len(violations) != test.violations {
			t.Errorf("%s: %v", name, violations)
		}
		if again := l.check(runPeriods, counterAt); len(again) != 0 {
			t.Errorf("%s: reported twice: %v", name, again)
		}
	}
}

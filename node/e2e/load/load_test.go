//go:build long

package load

import (
	"flag"
	"math/rand/v2"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/store/needtest"
)

var (
	comparisons = flag.Int("load.checkpoints", 25, "how many checkpoints each case of TestExactCheckpoints compares")
	failovers   = flag.Int("load.failovers", 2, "how often each case of TestFailoverInOverload cuts the power")
)

func TestExactCheckpoints(t *testing.T) {
	for _, test := range []struct{ name, level, tracking string }{
		{"resume", "resume", "auto"},
		{"ft", "ft", "auto"},
		{"uffd-sync", "resume", "uffd-sync"},
		{"hashing", "resume", "hashing"},
	} {
		t.Run(test.name, func(t *testing.T) {
			p := newPair(t, test.level, func(l *lab.Lab) error {
				return l.A.WriteAgentConfig("dirty-tracking: " + test.tracking + "\n")
			})

			began := time.Now()
			p.must(p.CompareCheckpoints(t.Context(), *comparisons))
			t.Logf("%d checkpoints were compared in %v", *comparisons, time.Since(began))
			p.must(p.Check(t.Context()))
		})
	}
}

// TestFailoverInOverload cuts the power while the guest dirties several times what the link carries.
func TestFailoverInOverload(t *testing.T) {
	// With ft, the owner gives up a replica whose checkpoints keep the guest's output waiting for seconds.
	for level, bitsPerSecond := range map[string]int{"resume": 400_000_000, "ft": 1_000_000_000} {
		t.Run(level, func(t *testing.T) {
			p := newPair(t, level, nil)
			p.must(p.Owner.LimitBandwidth(t.Context(), bitsPerSecond))

			for round := range *failovers {
				if round > 0 {
					p.rejoin()
				}
				view := p.awaitRandomSyncedMoment()
				t.Logf("power cut with a checkpoint of %d MiB that is %v old", view.Checkpoint.Bytes>>20, time.Since(view.Checkpoint.Time.Time))
				p.failOver()
			}
		})
	}
}

// awaitRandomSyncedMoment tries again if the owner has given up its replica, because nothing fails over then.
func (p *pair) awaitRandomSyncedMoment() (view api.VM) {
	p.t.Helper()
	ctx := p.t.Context()
	p.must(lab.Eventually(ctx, 3*time.Minute, func() error {
		err := p.AwaitCheckpoint(ctx)
		if err != nil {
			return err
		}
		time.Sleep(rand.N(2 * time.Second))

		view, err = p.Show(ctx)
		if err != nil {
			return err
		}
		return lab.ReplicaSynced(view)
	}))
	return view
}

// TestFullTmpfs takes all free space from each host's RAM directory. A write through a mapping would then kill an agent.
func TestFullTmpfs(t *testing.T) {
	p := newPair(t, "resume", nil)
	ctx := t.Context()

	exhaust := func(h *lab.Host) {
		// Checkpoints are small at first, so that they need more space when there is none.
		p.must(p.Rest(ctx))
		p.must(p.AwaitCheckpoint(ctx))
		p.must(p.AwaitCheckpoint(ctx))
		p.must(h.FillGuestRAMDir())
		p.must(p.Churn(ctx, area, dirtyRate))
		time.Sleep(3 * time.Second)

		if h.HasAgentExited() {
			t.Fatalf("the agent of %s has died of its full tmpfs", h.Name)
		}
		p.must(p.AwaitChurn(ctx))
	}

	for _, h := range []*lab.Host{p.Owner, p.Partner} {
		exhaust(h)
		p.must(h.RemoveFillerFiles())
		p.must(p.AwaitCheckpoint(ctx))
		p.must(p.CompareCheckpoints(ctx, 2))
	}

	p.churn()
	p.failOver()
}

// TestMixedPair replicates and fails over to the latest release, and then back from it.
func TestMixedPair(t *testing.T) {
	needtest.Commit(t, string(lab.LatestRelease))
	p := newPair(t, "resume", func(l *lab.Lab) error {
		released, err := lab.LatestRelease.BuildVmctl(t.Context(), repoRoot)
		l.B.SetAgentBinary(released)
		return err
	})

	for round := range 2 {
		if round > 0 {
			p.rejoin()
		}
		p.must(p.CompareCheckpoints(t.Context(), 5))
		p.must(p.AwaitChurn(t.Context()))
		p.must(p.AwaitCheckpoint(t.Context()))
		time.Sleep(rand.N(time.Second))
		p.failOver()
	}
}

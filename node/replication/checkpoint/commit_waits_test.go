package checkpoint

import (
	"strings"
	"testing"
	"time"
)

func TestRepliesThatKeepWaitingAreReported(t *testing.T) {
	durable := OutputBufferingBudget{Latency: 50 * ms, OnlyAfterFlush: true}
	var waits commitWaits
	now := time.Now()
	for _, step := range []struct {
		name        string
		every, wait time.Duration
		budget      OutputBufferingBudget
		want        string
	}{
		{"ten commits a second", 100 * ms, 8 * ms, durable, ""},
		{"a client that commits in turn", 10 * ms, 8 * ms, durable, "80 % of the time, on average 8ms after each commit, which limits a client to 125 commits a second"},
		{"the load has ended", 500 * ms, 0, durable, ""},
		{"a few commits on a busy host", 200 * ms, 80 * ms, durable, "40 % of the time, on average 80ms after each commit, which limits a client to 13 commits"},
		{"all output waits with ft", 10 * ms, 8 * ms, OutputBufferingBudget{Latency: 50 * ms}, ""},
	} {
		for range 3 * commitWaitPeriod / step.every {
			now = now.Add(step.every)
			var since time.Time
			if step.wait > 0 {
				since = now.Add(-step.wait)
			}
			waits.add(since, now, step.budget)
		}

		if !strings.Contains(waits.verdict, step.want) || (step.want == "") != (waits.verdict == "") {
			t.Errorf("%s: got %q, want %q", step.name, waits.verdict, step.want)
		}
	}
}

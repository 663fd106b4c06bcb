package checkpoint

import (
	"fmt"
	"math"
	"time"
)

// The replies of a durable guest keep waiting if some are held for at least 1/waitingDivisor of a commitWaitPeriod.
const (
	commitWaitPeriod = 5 * time.Second
	waitingDivisor   = 4
)

// commitWaits measures for how long the output that follows a flush waits for checkpoints.
type commitWaits struct {
	began       time.Time // the current period
	released    time.Time // by the last checkpoint
	waited      time.Duration
	checkpoints int    // those for which output has waited
	verdict     string // on the last period; "" unless replies have kept waiting
}

// add records a checkpoint that was committed at now. since is zero unless output has waited for it.
func (w *commitWaits) add(since, now time.Time, budget OutputBufferingBudget) {
	if !budget.OnlyAfterFlush || w.began.IsZero() {
		*w = commitWaits{began: now, released: now}
		return
	}

	if !since.IsZero() {
		w.waited += min(now.Sub(since), now.Sub(w.released))
		w.checkpoints++
	}
	w.released = now

	period := now.Sub(w.began)
	if period >= commitWaitPeriod {
		*w = commitWaits{began: now, released: now, verdict: w.describe(period)}
	}
}

func (w *commitWaits) describe(period time.Duration) string {
	if w.waited < period/waitingDivisor {
		return ""
	}

	each := w.waited / time.Duration(w.checkpoints)
	return fmt.Sprintf("replies wait for a checkpoint %.0f %% of the time, on average %v after each commit, which limits a client to %.0f commits a second; "+
		"with `--protection restart` they do not wait, but a failover boots the guest",
		100*w.waited.Seconds()/period.Seconds(), each.Round(100*time.Microsecond), math.Ceil(1/each.Seconds()))
}

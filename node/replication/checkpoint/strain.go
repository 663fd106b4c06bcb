package checkpoint

import (
	"cmp"
	"errors"
	"fmt"
	"time"
)

// backoff returns how long to wait after a failed checkpoint. cost is how long that checkpoint
// paused or throttled the guest. The wait starts at cost and doubles with each further failure, up
// to a limit.
func backoff(cost time.Duration, failures int) time.Duration {
	return min(cost*time.Duration(min(1<<min(failures-1, 5), pauseDivisor)), max(cost, time.Minute))
}

// describeStrain explains why checkpoints are less frequent than configured or slow the guest down.
// It returns "" if neither is the case. pause and cost are the medians of recent checkpoints.
func describeStrain(r Stats, err error, pause, cost, interval time.Duration, budget OutputBufferingBudget, hashing bool) string {
	detail := ""
	if hashing {
		detail = " to hash all of its memory"
	}
	share := 1.0 / pauseDivisor
	if budget.Latency > 0 {
		share = cmp.Or(budget.Slowdown, 1.0/bufferedPauseDivisor)
	}
	actualInterval := max(time.Duration(float64(pause)/share), cost)
	switch {
	case errors.Is(err, errPauseExpired):
		return fmt.Sprintf("checkpoints are skipped: the guest would be paused for more than %v%s", pauseTimeout, detail)
	case errors.Is(err, errTooBusy), errors.Is(err, errOverflow):
		return "checkpoints are skipped: " + errors.Unwrap(err).Error()
	case r.Throttled > 0:
		return fmt.Sprintf("the guest is throttled by %.0f %% before each checkpoint: %v", 100*r.Throttled, r.rates)
	case r.Full || actualInterval <= 2*interval:
		return ""
	case actualInterval > cost:
		return fmt.Sprintf("the checkpoint interval is lengthened to %v: each checkpoint pauses the guest for %v%s, and pauses may take %.0f %% of its time",
			actualInterval.Round(100*time.Millisecond), pause.Round(time.Millisecond), detail, 100*share)
	case r.SendTime < cost/2:
		return fmt.Sprintf("the checkpoint interval is lengthened to %v: this host needs that long to write out the guest's disks and to read its dirty pages", actualInterval.Round(100*time.Millisecond))
	}
	return fmt.Sprintf("the checkpoint interval is lengthened to %v: the guest dirties %.0f MB between two checkpoints, and the link and the replica's host take %.0f MB/s",
		max(actualInterval, r.SendTime).Round(100*time.Millisecond), float64(r.PageBytes)/1e6, float64(r.PageBytes)/1e6/r.SendTime.Seconds())
}

// describeDelay describes a slow pre-copy that is still in progress.
func describeDelay(throttle float64, r rates) string {
	if throttle > 0 {
		return fmt.Sprintf("the next checkpoint is delayed, and the guest is throttled by %.0f %%: %v", 100*throttle, r)
	}
	return fmt.Sprintf("the next checkpoint is delayed because the guest's pre-copy does not converge: %v", r)
}

// SlowCheckpointReason explains why checkpoints are less frequent than configured or slow the guest
// down. It returns "" if neither is the case.
func (p *Protector) SlowCheckpointReason() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.strain
}

func (p *Protector) setStrain(strain string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.strain = strain
}

// FailedToConvergeSince reports whether a checkpoint that started after t was abandoned because its
// pre-copy did not converge.
func (p *Protector) FailedToConvergeSince(t time.Time) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.tooBusyAt.After(t)
}

func (p *Protector) recordTooBusy(began time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.tooBusyAt = began
}

package checkpoint

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/replication/replica"
	"vmctl/vm/memory"
	"vmctl/vm/wait"
)

// MigrationThrottle controls the checkpoints of a guest during a live migration.
type MigrationThrottle struct {
	// Interval is the time between checkpoints, if it is shorter than the normal interval. The less
	// memory the guest has dirtied since the last checkpoint, the shorter the downtime.
	Interval time.Duration
	// Slowdown is the fraction of time, below 1, that the guest is paused so that it dirties less
	// memory.
	Slowdown float64
	// MaxSlowdown is the upper limit of Slowdown. It also limits how much the guest is throttled
	// when its dirty pages exceed the page buffer during pre-copy.
	MaxSlowdown float64
	Rate        int64 // bytes per second that may be sent while the guest runs; 0 for no limit
}

// maxSlowdownPause limits a single pause that slows the guest down. It is well below network
// timeouts and below pauseTimeout, after which the guard resumes the guest.
const maxSlowdownPause = 250 * time.Millisecond

func (p *Protector) pace() MigrationThrottle {
	if p.config.CheckpointPolicy == nil {
		return MigrationThrottle{}
	}
	return p.config.CheckpointPolicy.MigrationThrottle()
}

// extendPause prolongs a pause by as much as MigrationThrottle.Slowdown requires. Waiting uses no
// CPU, so other guests on this node may pause for their checkpoints meanwhile.
func (p *Protector) extendPause(ctx context.Context, captured *capturedState) {
	fraction := p.pace().Slowdown
	if !captured.wasRunning || fraction <= 0 || p.resumedAt.IsZero() {
		return
	}
	ran, paused := captured.requestedAt.Sub(p.resumedAt), time.Since(captured.requestedAt)
	remaining := min(time.Duration(float64(ran)*fraction/(1-fraction)), maxSlowdownPause) - paused
	if remaining <= 0 {
		return
	}
	if captured.releaseSlot != nil {
		captured.releaseSlot()
	}
	wait.Sleep(ctx, remaining)
	captured.slowdownTime = remaining
}

// publishReport stores the statistics of the newest committed checkpoint and wakes the callers of
// WatchCheckpoints.
func (p *Protector) publishReport(r Stats) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.last = r
	if p.reportChanged != nil {
		close(p.reportChanged)
		p.reportChanged = nil
	}
}

// SendProgress returns the progress of the checkpoint that is being sent.
func (p *Protector) SendProgress() replica.SendProgress {
	if p.sender == nil {
		return replica.SendProgress{}
	}
	return p.sender.Progress()
}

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
	switch {
	case r.effort.stop > r.Pause/2:
		detail = " while QEMU stops it and waits for the drives"
	case hashing:
		detail = " to hash all of its memory"
	case r.PagesCopiedInPause > quietPages:
		detail = fmt.Sprintf(" while this host's CPU copies %.0f MB of memory", float64(r.PagesCopiedInPause*memory.PageSize)/1e6)
	}
	share := 1.0 / pauseDivisor
	if budget.holdsAll() {
		share = cmp.Or(budget.Slowdown, 1.0/bufferedPauseDivisor)
	}
	if r.SendTime > maxStallTime { // the median would need two more such checkpoints
		cost = max(cost, r.PrepareTime+r.SendTime)
	}
	actualInterval := max(time.Duration(float64(pause)/share), cost)
	switch {
	case errors.Is(err, errPauseExpired):
		return fmt.Sprintf("checkpoints are skipped: the guest would be paused for more than %v%s", pauseTimeout, detail)
	case errors.Is(err, errTooBusy), errors.Is(err, errOverflow):
		return "checkpoints are skipped: " + errors.Unwrap(err).Error()
	case r.Throttled > 0:
		return fmt.Sprintf("the guest is throttled by %.0f %% before each checkpoint: %v", 100*r.Throttled, r.effort)
	case r.Full || actualInterval <= 2*interval:
		return ""
	case actualInterval > cost:
		return fmt.Sprintf("the checkpoint interval is lengthened to %v: each checkpoint pauses the guest for %v%s, and pauses may take %.0f %% of its time",
			actualInterval.Round(100*time.Millisecond), pause.Round(time.Millisecond), detail, 100*share)
	case r.PrepareTime+r.Pause+r.SendTime < interval: // the median is out of date
		return ""
	}
	return fmt.Sprintf("the guest's checkpoint interval is lengthened to %v: %v", max(actualInterval, r.SendTime).Round(100*time.Millisecond), r.effort)
}

// describeDelay describes a slow pre-copy that is still in progress.
func describeDelay(throttle float64, r effort) string {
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

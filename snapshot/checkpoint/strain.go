package checkpoint

import (
	"errors"
	"fmt"
	"time"
)

// backoff returns the wait after a failed attempt that paused or throttled the guest for the
// duration cost. The wait starts at cost and doubles with each further failure, up to a limit.
func backoff(cost time.Duration, failures int) time.Duration {
	return min(cost*time.Duration(min(1<<min(failures-1, 5), pauseShare)), max(cost, time.Minute))
}

// describeStrain explains why checkpoints are less frequent than configured or slow the guest down.
// It returns "" if neither is the case. pause and cost are the medians of recent checkpoints.
func strainOf(r Report, failed error, pause, cost, interval time.Duration, hashing bool) string {
	why := ""
	if hashing {
		why = " to hash all of its memory"
	}
	kept := max(pause*pauseShare, cost)
	switch {
	case errors.Is(failed, errPauseEnded):
		return fmt.Sprintf("checkpoints are skipped: the guest would be paused for more than %v%s", pauseBound, why)
	case errors.Is(failed, errTooBusy), errors.Is(failed, errOverflow):
		return "checkpoints are skipped: " + errors.Unwrap(failed).Error()
	case r.Throttled > 0:
		return fmt.Sprintf("the guest is throttled by %.0f %% before each checkpoint: %v", 100*r.Throttled, r.rates)
	case r.Full || kept <= 2*interval:
		return ""
	case kept > cost:
		return fmt.Sprintf("the checkpoint interval is lengthened to %v: each checkpoint pauses the guest for %v%s, and pauses may take %d %% of its time",
			kept.Round(100*time.Millisecond), pause.Round(time.Millisecond), why, 100/pauseShare)
	case r.Sent < cost/2:
		return fmt.Sprintf("the checkpoint interval is lengthened to %v: this host needs that long to write out the guest's disks and to read its dirty pages", kept.Round(100*time.Millisecond))
	}
	return fmt.Sprintf("the checkpoint interval is lengthened to %v: the guest dirties %.0f MB between two checkpoints, and the link and the peer take %.0f MB/s",
		max(kept, r.Sent).Round(100*time.Millisecond), float64(r.Memory)/1e6, float64(r.Memory)/1e6/r.Sent.Seconds())
}

// describeDelay describes a slow pre-copy that is still in progress.
func delayedBy(throttle float64, r rates) string {
	if throttle > 0 {
		return fmt.Sprintf("the next checkpoint is delayed, and the guest is throttled by %.0f %%: %v", 100*throttle, r)
	}
	return fmt.Sprintf("the next checkpoint is delayed, because the guest's dirty pages do not drain: %v", r)
}

// Strain explains why checkpoints are less frequent than configured or slow the guest down. It
// returns "" if neither is the case.
func (p *Protector) Strain() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.strain
}

func (p *Protector) setStrain(strain string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.strain = strain
}

// FailedToConvergeSince reports whether pre-copy has abandoned an attempt that started after t.
func (p *Protector) TooBusySince(t time.Time) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.tooBusy.After(t)
}

func (p *Protector) noteTooBusy(began time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.tooBusy = began
}

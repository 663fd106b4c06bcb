package checkpoint

import (
	"context"
	"time"

	"vmctl/node/replication/replica"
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
	if p.config.MigrationThrottle == nil {
		return MigrationThrottle{}
	}
	return p.config.MigrationThrottle()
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

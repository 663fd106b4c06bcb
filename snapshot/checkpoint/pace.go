package checkpoint

import (
	"context"
	"time"

	"vmctl/snapshot/replica"
)

// MigrationPace controls the checkpoints of a guest during a live migration.
type Pace struct {
	// Interval is the time between checkpoints, if it is shorter than the normal interval. The less
	// memory the guest has dirtied since the last checkpoint, the shorter the downtime.
	Interval time.Duration
	// Slowdown is the fraction of time, below 1, that the guest is paused so that it dirties less
	// memory.
	Slowdown float64
	// MaxSlowdown limits Slowdown, and also the throttling of a pre-copy that outgrows the buffer.
	MaxSlowdown float64
	Rate        int64 // bytes per second that may be sent while the guest runs; 0 for no limit
}

// maxSlowdownPause limits a single pause that slows the guest down. It is well below both network
// timeouts and the guard's limit.
const longestHold = 250 * time.Millisecond

func (p *Protector) pace() Pace {
	if p.config.Pace == nil {
		return Pace{}
	}
	return p.config.Pace()
}

// extendPause prolongs a pause by as much as MigrationPace.Slowdown requires. Waiting uses no CPU,
// so extendPause first lets other guests take their checkpoints.
func (p *Protector) hold(ctx context.Context, taken *instant) {
	part := p.pace().Slowdown
	if !taken.ran || part <= 0 || p.work.runs.IsZero() {
		return
	}
	ran, stood := taken.asked.Sub(p.work.runs), time.Since(taken.asked)
	rest := min(time.Duration(float64(ran)*part/(1-part)), longestHold) - stood
	if rest <= 0 {
		return
	}
	if taken.endTurn != nil {
		taken.endTurn()
	}
	timer := time.NewTimer(rest)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
	taken.held = rest
}

// publishReport stores the report of the newest committed checkpoint and wakes watchers.
func (p *Protector) report(r Report) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.last = r
	if p.news != nil {
		close(p.news)
		p.news = nil
	}
}

// Progress returns the progress of the checkpoint that is being sent.
func (p *Protector) Progress() replica.Progress {
	if p.sender == nil {
		return replica.Progress{}
	}
	return p.sender.Progress()
}

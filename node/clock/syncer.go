package clock

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
)

const (
	// MaxLag is how much time a guest may lose to pauses before its clock is corrected immediately.
	// A smaller amount is corrected after maxCorrectionDelay.
	MaxLag             = 100 * time.Millisecond
	maxCorrectionDelay = time.Minute
	// minStep is the largest lag of a guest's clock that is left uncorrected. Just reading the
	// clock takes this long on a busy host.
	minStep = 50 * time.Millisecond
	// tolerance is how close a guest's clock must be to the host's for a correction to count as
	// successful. Two clocks that differ by less are considered equal.
	tolerance = time.Second

	pollInterval  = 10 * time.Second       // time between two clock checks while the guest agent answers
	minRetryDelay = 250 * time.Millisecond // first retry delay; doubles up to maxRetryDelay
	maxRetryDelay = 30 * time.Second
	tickInterval  = 250 * time.Millisecond // how often Run checks whether a correction is due
	syncTimeout   = 2 * time.Second        // for one exchange with the guest agent
	// reportDelay is how long corrections must fail before the failure is reported.
	reportDelay = 30 * time.Second
	// minReportedLag is the least lost time that is reported for a guest without a guest agent.
	minReportedLag = time.Second
)

// GuestAgent is a connection to the guest agent. qga.Client implements it.
type GuestAgent interface {
	Time(context.Context) (time.Time, error)
	SetTime(context.Context, time.Time) error
	Close() error
}

// Config holds the functions through which a GuestClockSyncer reaches its guest and reports to its
// caller.
type Config struct {
	// Dial connects to the guest agent.
	Dial func(context.Context) (GuestAgent, error)
	// IsRunning reports whether the guest is executing.
	IsRunning func(context.Context) bool
	// OnClockCorrected is called when the guest's clock was corrected after a resume from a checkpoint.
	//
	// OnCorrectionFailed is called when the clock is known or presumed to be behind and cannot be corrected. It
	// is not called again before a correction has succeeded.
	OnClockCorrected   func(late time.Duration)
	OnCorrectionFailed func(lost time.Duration, why error)
	// OnUnexplainedLag is called when the guest's clock lags the host's by more than the guest's pauses
	// explain.
	OnUnexplainedLag func(behind time.Duration)
	// OnPoll, if not nil, is called after each successful clock check, so that the caller can use
	// the same connection to query the guest agent.
	OnPoll func(context.Context, GuestAgent)
	// Resumed is set if the guest was resumed from a checkpoint. The clock is then checked as soon
	// as possible. The caller must report the downtime with RecordGuestPause.
	Resumed bool
	// Now returns this host's time.
	Now func() time.Time
}

// GuestAgentStatus is the last known state of the guest agent. Behind is the lag of the guest's
// clock at LastSeen, and is negative if the clock was ahead.
type GuestAgentStatus struct {
	Responding  bool
	LastSeen    time.Time // zero if the guest agent has never answered
	LastFailure time.Time // last unanswered request; zero if it has answered since
	Behind      time.Duration
	Reason      string // why the guest agent does not answer
}

// GuestClockSyncer corrects the clock of one guest. Its Run goroutine owns the connection to the
// guest agent.
type GuestClockSyncer struct {
	config Config
	agent  GuestAgent // nil when disconnected; Run goroutine only
	// behind is the largest clock lag that a correction has tried to remove, and is reported to
	// OnClockCorrected on success. It survives a failed attempt, which may have set the clock anyway. Only the
	// Run goroutine uses it.
	behind time.Duration
	// offset is the part of the guest clock's lag behind the host that the guest's pauses do not
	// explain. It is never corrected, because the host's clock may be the wrong one. Only the Run
	// goroutine uses it.
	offset         time.Duration
	offsetReported bool // the caller was told (OnUnexplainedLag) of the current offset; Run goroutine only

	requests chan accessRequest

	mu            sync.Mutex
	lost          time.Duration // time that the guest has spent paused since the last successful sync
	since         time.Time     // when lost became nonzero
	resumePending bool          // the guest was resumed from a checkpoint, and its clock has not been checked since
	lateReported  bool          // the caller was told (OnCorrectionFailed) that the clock cannot be corrected
	status        GuestAgentStatus
}

// NewGuestClockSyncer returns a GuestClockSyncer, which does nothing until Run is called.
func NewGuestClockSyncer(c Config) *GuestClockSyncer {
	return &GuestClockSyncer{config: c, resumePending: c.Resumed, since: c.Now(), requests: make(chan accessRequest)}
}

// RecordGuestPause records that the guest was paused for the given duration.
func (k *GuestClockSyncer) RecordGuestPause(pauseDuration time.Duration) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.lost == 0 && !k.resumePending {
		k.since = k.config.Now()
	}
	k.lost += max(pauseDuration, 0)
}

// UncorrectedPauseTime returns how much of the guest's pause time has not yet been added to its
// clock.
func (k *GuestClockSyncer) UncorrectedPauseTime() time.Duration {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.lost
}

// GuestAgentStatus returns the last known state of the guest agent.
func (k *GuestClockSyncer) GuestAgentStatus() GuestAgentStatus {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.status
}

// isDue reports whether the clock must be checked now, because the guest was resumed or has lost
// enough time to pauses.
func (k *GuestClockSyncer) isDue() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.resumePending || k.lost >= MaxLag || k.lost > 0 && k.config.Now().Sub(k.since) >= maxCorrectionDelay
}

// Run syncs the clock until ctx is done.
func (k *GuestClockSyncer) Run(ctx context.Context) {
	defer k.disconnect()
	ticker := time.NewTicker(tickInterval)
	defer ticker.Stop()
	retry, next := minRetryDelay, time.Now()
	failing := false
	for {
		if now := time.Now(); !now.Before(next) || !failing && k.isDue() {
			if !k.config.IsRunning(ctx) {
				next = now.Add(tickInterval)
			} else if err := k.syncOnce(ctx); err != nil && ctx.Err() == nil {
				failing = true
				k.recordFailure(err)
				next, retry = time.Now().Add(retry), min(2*retry, maxRetryDelay)
			} else {
				failing, retry, next = false, minRetryDelay, time.Now().Add(pollInterval)
			}
		}
		select {
		case <-ticker.C:
		case l := <-k.requests:
			k.disconnect()
			l.done <- l.do(l.ctx)
			failing, retry, next = false, minRetryDelay, time.Now() // sync now, because the WithExclusiveGuestAgent callback may have kept the guest paused
		case <-ctx.Done():
			return
		}
	}
}

// accessRequest is another goroutine's request for exclusive use of the guest agent.
type accessRequest struct {
	ctx  context.Context
	do   func(context.Context) error
	done chan error // capacity 1
}

// WithExclusiveGuestAgent disconnects from the guest agent, which serves one client at a time, and
// calls do while syncing is suspended.
func (k *GuestClockSyncer) WithExclusiveGuestAgent(ctx context.Context, do func(context.Context) error) error {
	l := accessRequest{ctx, do, make(chan error, 1)}
	select {
	case k.requests <- l:
		return <-l.done
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// syncOnce reads the guest's clock and sets it if it is behind because of lost time.
func (k *GuestClockSyncer) syncOnce(ctx context.Context) (err error) {
	ctx, cancel := context.WithTimeout(ctx, syncTimeout)
	defer cancel()
	if k.agent == nil {
		if k.agent, err = k.config.Dial(ctx); err != nil {
			k.agent = nil
			return err
		}
	}
	late, err := k.measure(ctx)
	if err != nil {
		return err
	}
	k.mu.Lock()
	lost, resumePending := k.lost, k.resumePending
	k.mu.Unlock()
	k.updateOffset(late, lost, resumePending)
	if (resumePending || lost > 0) && late-k.offset > minStep {
		k.behind = max(k.behind, late-k.offset)
		if late, err = k.set(ctx); err != nil {
			return err
		}
	}
	if resumePending && k.behind > 0 {
		k.config.OnClockCorrected(k.behind)
	}
	k.behind = 0
	k.recordSuccess(lost, late)
	if k.config.OnPoll != nil {
		k.config.OnPoll(ctx, k.agent)
	}
	return nil
}

// updateOffset updates k.offset, the part of the guest clock's lag that pauses do not explain. late
// is the measured lag, and lost is the time for which the guest was paused. Small changes are
// ignored, because the latency of each correction would otherwise add up to a drift.
func (k *GuestClockSyncer) updateOffset(late, lost time.Duration, resumePending bool) {
	switch unexplained := late - lost; {
	case unexplained > k.offset+tolerance:
		k.offset = unexplained
	case late < k.offset-tolerance || late <= 0:
		k.offset = max(late, 0)
	}
	if k.offset == 0 {
		k.offsetReported = false
	} else if (resumePending || lost > 0) && !k.offsetReported {
		k.offsetReported = true
		k.config.OnUnexplainedLag(k.offset)
	}
}

// measure returns how far the guest's clock is behind this host's.
func (k *GuestClockSyncer) measure(ctx context.Context) (time.Duration, error) {
	asked := k.config.Now()
	guest, err := k.agent.Time(ctx)
	if err != nil {
		return 0, err
	}
	now := k.config.Now()
	return now.Add(-now.Sub(asked) / 2).Sub(guest), nil
}

// set sets the clock and returns the remaining lag. Success is judged by reading the clock back,
// because the guest agent also returns an error if it only failed to write the RTC.
func (k *GuestClockSyncer) set(ctx context.Context) (time.Duration, error) {
	setErr := k.agent.SetTime(ctx, k.config.Now().Add(-k.offset))
	late, err := k.measure(ctx)
	if err != nil {
		return 0, errors.Join(setErr, err)
	}
	if late-k.offset > tolerance {
		return 0, errors.Join(fmt.Errorf("the clock was set but is still %v behind", (late-k.offset).Round(time.Millisecond)), setErr)
	}
	return late, nil
}

// recordSuccess records a successful check of the guest's clock. lost is the pause time that is now
// corrected, and late is the lag that remains.
func (k *GuestClockSyncer) recordSuccess(lost, late time.Duration) {
	k.mu.Lock()
	defer k.mu.Unlock()
	now := k.config.Now()
	k.lost -= lost
	k.since, k.resumePending, k.lateReported = now, false, false
	k.status = GuestAgentStatus{Responding: true, LastSeen: now, Behind: late}
}

// recordFailure records that the guest agent could not be used, and calls OnCorrectionFailed once if the
// guest's clock is affected.
func (k *GuestClockSyncer) recordFailure(err error) {
	k.disconnect()
	k.mu.Lock()
	k.status.Responding, k.status.Reason, k.status.LastFailure = false, err.Error(), k.config.Now()
	lost := k.lost
	report := !k.lateReported && k.config.Now().Sub(k.since) >= reportDelay && (k.resumePending || k.lost >= minReportedLag)
	k.lateReported = k.lateReported || report
	k.mu.Unlock()
	if report {
		k.config.OnCorrectionFailed(lost, err)
	}
}

// disconnect closes the connection to the guest agent. The next request reconnects, which discards
// any partial or late reply.
func (k *GuestClockSyncer) disconnect() {
	if k.agent != nil {
		_ = k.agent.Close()
		k.agent = nil
	}
}

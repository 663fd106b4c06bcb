package clock

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
)

const (
	// MaxLag is the amount of lost time that triggers an immediate correction. A smaller amount is
	// corrected after maxCorrectionDelay.
	Allowed  = 100 * time.Millisecond
	atLatest = time.Minute
	// minStep is the largest lag that is not corrected. The query alone takes this long on a busy
	// host.
	tolerated = 50 * time.Millisecond
	// tolerance is how close the clock must be after it was set. Two clocks that differ by less are
	// considered equal.
	near = time.Second

	askEvery   = 10 * time.Second       // while the guest agent answers
	retryFirst = 250 * time.Millisecond // first retry delay; doubles up to maxRetryDelay
	retryLast  = 30 * time.Second
	look       = 250 * time.Millisecond // how soon lost time is noticed
	bound      = 2 * time.Second        // for one exchange with the guest agent
	// reportDelay is how long corrections must fail before the failure is reported.
	patience = 30 * time.Second
	// minReportedLag is the least lost time that is reported for a guest without a guest agent.
	noted = time.Second
)

// Agent is a connection to the guest agent. qga.Client implements it.
type Agent interface {
	Time(context.Context) (time.Time, error)
	SetTime(context.Context, time.Time) error
	Close() error
}

// Config holds the means to reach a guest and the callbacks of a Syncer.
type Config struct {
	// Dial connects to the guest agent.
	Dial func(context.Context) (Agent, error)
	// IsRunning reports whether the guest is executing.
	Running func(context.Context) bool
	// OnSet is called when the clock was set after a resume. OnLate is called when the clock is
	// known or presumed to be behind and cannot be set, once until the next successful sync.
	Set  func(late time.Duration)
	Late func(lost time.Duration, why error)
	// OnOffset is called when the clock is behind this host's by more than the guest lost.
	Disagrees func(behind time.Duration)
	// OnPoll, if not nil, is called after each successful exchange, so that the caller can send its
	// own queries.
	Asked func(context.Context, Agent)
	// Resumed is set if the guest was resumed from a checkpoint. The clock is then checked as soon
	// as possible. The caller must report the downtime with AddLostTime.
	Resumed bool
	// Now returns this host's time.
	Now func() time.Time
}

// Status is the last known state of the guest agent. Behind is the lag of the guest's clock at
// LastSeen, and is negative if the clock was ahead.
type Status struct {
	Answers bool
	Seen    time.Time // zero if the guest agent has never answered
	Failed  time.Time // last unanswered request; zero if it has answered since
	Behind  time.Duration
	Reason  string // why the guest agent does not answer
}

// Syncer corrects the clock of one guest. Its Run goroutine owns the connection to the guest agent.
type Keeper struct {
	config Config
	agent  Agent // nil when disconnected; Run goroutine only
	// behind is the largest lag that a correction was attempted for since the last successful sync.
	// It survives a failed attempt, because the guest agent may have set the clock and then stopped
	// answering. Only the Run goroutine uses it.
	behind time.Duration
	// offset is how far the clock is behind this host's for reasons other than lost time. Either
	// clock may be wrong, so the offset is never corrected. Only the Run goroutine uses it.
	offset    time.Duration
	disagreed bool // OnOffset was called; Run goroutine only

	loans chan loan

	mu     sync.Mutex
	lost   time.Duration // since the last successful sync
	since  time.Time     // when lost became nonzero
	owed   bool          // resumed and not yet checked
	told   bool          // OnLate was called
	status Status
}

// New returns a Syncer, which does nothing until Run is called.
func New(c Config) *Keeper {
	return &Keeper{config: c, owed: c.Resumed, since: c.Now(), loans: make(chan loan)}
}

// AddLostTime records that the guest was paused for d.
func (k *Keeper) Lost(d time.Duration) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.lost == 0 && !k.owed {
		k.since = k.config.Now()
	}
	k.lost += max(d, 0)
}

// Pending returns the lost time that the clock has not regained yet.
func (k *Keeper) Pending() time.Duration {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.lost
}

// Status returns the last known state of the guest agent.
func (k *Keeper) Status() Status {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.status
}

// isDue reports whether lost time calls for a sync now.
func (k *Keeper) due() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.owed || k.lost >= Allowed || k.lost > 0 && k.config.Now().Sub(k.since) >= atLatest
}

// Run syncs the clock until ctx is done.
func (k *Keeper) Run(ctx context.Context) {
	defer k.hangUp()
	ticker := time.NewTicker(look)
	defer ticker.Stop()
	retry, next := retryFirst, time.Now()
	failing := false
	for {
		if now := time.Now(); !now.Before(next) || !failing && k.due() {
			if !k.config.Running(ctx) {
				next = now.Add(look)
			} else if err := k.contact(ctx); err != nil && ctx.Err() == nil {
				failing = true
				k.failed(err)
				next, retry = time.Now().Add(retry), min(2*retry, retryLast)
			} else {
				failing, retry, next = false, retryFirst, time.Now().Add(askEvery)
			}
		}
		select {
		case <-ticker.C:
		case l := <-k.loans:
			k.hangUp()
			l.done <- l.do(l.ctx)
			failing, retry, next = false, retryFirst, time.Now() // sync now: the caller may have left the guest frozen
		case <-ctx.Done():
			return
		}
	}
}

// accessRequest is another goroutine's request for exclusive use of the guest agent.
type loan struct {
	ctx  context.Context
	do   func(context.Context) error
	done chan error // capacity 1
}

// WithAgent disconnects from the guest agent, which serves one client at a time, and calls do while
// syncing is suspended.
func (k *Keeper) Lend(ctx context.Context, do func(context.Context) error) error {
	l := loan{ctx, do, make(chan error, 1)}
	select {
	case k.loans <- l:
		return <-l.done
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// syncOnce reads the guest's clock and sets it if it is behind because of lost time.
func (k *Keeper) contact(ctx context.Context) (err error) {
	ctx, cancel := context.WithTimeout(ctx, bound)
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
	lost, owed := k.lost, k.owed
	k.mu.Unlock()
	k.updateOffset(late, lost, owed)
	if (owed || lost > 0) && late-k.offset > tolerated {
		k.behind = max(k.behind, late-k.offset)
		if late, err = k.set(ctx); err != nil {
			return err
		}
	}
	if owed && k.behind > 0 {
		k.config.Set(k.behind)
	}
	k.behind = 0
	k.good(lost, late)
	if k.config.Asked != nil {
		k.config.Asked(ctx, k.agent)
	}
	return nil
}

// updateOffset attributes any lag that lost time does not explain to the offset. It ignores small
// differences, because the latency of each correction would otherwise add up to a drift.
func (k *Keeper) updateOffset(late, lost time.Duration, owed bool) {
	switch unexplained := late - lost; {
	case unexplained > k.offset+near:
		k.offset = unexplained
	case late < k.offset-near || late <= 0:
		k.offset = max(late, 0)
	}
	if k.offset == 0 {
		k.disagreed = false
	} else if (owed || lost > 0) && !k.disagreed {
		k.disagreed = true
		k.config.Disagrees(k.offset)
	}
}

// measure returns how far the guest's clock is behind this host's.
func (k *Keeper) measure(ctx context.Context) (time.Duration, error) {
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
func (k *Keeper) set(ctx context.Context) (time.Duration, error) {
	refused := k.agent.SetTime(ctx, k.config.Now().Add(-k.offset))
	late, err := k.measure(ctx)
	if err != nil {
		return 0, errors.Join(refused, err)
	}
	if late-k.offset > near {
		return 0, errors.Join(fmt.Errorf("the clock was set but is still %v behind", (late-k.offset).Round(time.Millisecond)), refused)
	}
	return late, nil
}

// recordSuccess records a successful sync that accounted for the given lost time.
func (k *Keeper) good(lost, late time.Duration) {
	k.mu.Lock()
	defer k.mu.Unlock()
	now := k.config.Now()
	k.lost -= lost
	k.since, k.owed, k.told = now, false, false
	k.status = Status{Answers: true, Seen: now, Behind: late}
}

// recordFailure records that the guest agent could not be used, and calls OnLate once if the
// guest's clock is affected.
func (k *Keeper) failed(err error) {
	k.hangUp()
	k.mu.Lock()
	k.status.Answers, k.status.Reason, k.status.Failed = false, err.Error(), k.config.Now()
	lost := k.lost
	tell := !k.told && k.config.Now().Sub(k.since) >= patience && (k.owed || k.lost >= noted)
	k.told = k.told || tell
	k.mu.Unlock()
	if tell {
		k.config.Late(lost, err)
	}
}

// disconnect closes the connection, so that the next exchange starts with a resynchronized stream.
func (k *Keeper) hangUp() {
	if k.agent != nil {
		_ = k.agent.Close()
		k.agent = nil
	}
}

package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/snapshot/memory"
	"vmctl/snapshot/replica"
)

// The audit verifies the dirty-page tracker by hashing guest memory at a fixed rate between
// checkpoints.
const (
	auditRate  = 32 << 20         // bytes per second: 16 GiB in 9 minutes, at about 1 % of a core
	auditSlice = 4 << 20          // bytes per step; delays a checkpoint by at most a millisecond
	auditShare = 25               // a slow or busy host spends at most 1/25 of its time on the audit
	auditSweep = 10 * time.Second // minimum time between the starts of two sweeps
)

// auditor is the progress of the audit. The checkpoint loop owns it.
type auditor struct {
	last   time.Time // the rate budget is spent up to this time
	began  time.Time // start of the current sweep
	sweeps int       // number of completed sweeps
	missed bool      // the tracker has missed a page at least once
}

// audit runs the next audit step if it is due, and reports whether the replica needs a repair.
func (p *Protector) audit(now time.Time) (repair bool, err error) {
	due := min(int64(now.Sub(p.auditor.last).Seconds()*auditRate), auditSlice)
	if due < auditSlice/4 {
		return false, nil
	}
	select {
	case p.using <- struct{}{}:
		defer func() { <-p.using }()
	default: // a snapshot is capturing the guest
		return false, nil
	}
	p.auditor.last = now
	repair, err = p.auditBytes(now, due)
	if rested := now.Add(auditShare * time.Since(now)); rested.Sub(now) > tellEvery && rested.After(p.auditor.last) {
		p.auditor.last = rested
	}
	return repair, err
}

func (p *Protector) auditBytes(now time.Time, bytes int64) (repair bool, err error) {
	a := &p.auditor
	if a.began.IsZero() {
		a.began = now
	}
	end, err := p.copy.Audit(bytes)
	if errors.Is(err, memory.ErrMissed) {
		a.missed = true
		return true, nil
	}
	if end {
		a.last, a.began, a.sweeps = a.began.Add(auditSweep), time.Time{}, a.sweeps+1
	}
	return false, err
}

// MemoryVerification is the result of comparing guest memory with the replica. Compared and
// Differed are in bytes.
type MemoryVerified struct {
	Compared, Differed int64
	Missed             bool // the dirty-page tracker had missed a page
}

// VerifyMemory audits all guest memory and then compares the replica's memory with what was sent to
// it. Checkpoints continue meanwhile, and a checkpoint has repaired any differences by the time
// VerifyMemory returns. progress is called after each step.
func (p *Protector) VerifyMemory(ctx context.Context, each func(MemoryVerified)) (v MemoryVerified, err error) {
	if p.sender == nil {
		return v, nil
	}
	defer func() {
		if err != nil {
			err = fmt.Errorf("compare the memory: %w", err)
		}
	}()
	var before auditor
	err = p.between(ctx, func(context.Context) (bool, error) {
		p.copy.RewindAudit()
		before = p.auditor
		return false, nil
	})
	for done := false; err == nil && !done; each(v) {
		err = p.between(ctx, func(context.Context) (bool, error) {
			repair, err := p.auditBytes(time.Now(), 4*auditSlice)
			done, v.Missed = p.auditor.sweeps > before.sweeps, p.auditor.missed && !before.missed
			return repair, err
		})
	}
	var c replica.Compared
	for ; err == nil && !c.Last; each(v) {
		err = p.between(ctx, func(ctx context.Context) (_ bool, err error) {
			c, err = p.sender.Compare(ctx, c.Next)
			v.Compared, v.Differed = v.Compared+int64(c.Pages)*memory.PageSize, v.Differed+int64(c.Differed)*memory.PageSize
			return c.Differed > 0, err
		})
	}
	if err == nil && (v.Missed || v.Differed > 0) { // an empty task waits for the repairing checkpoint
		err = p.between(ctx, func(context.Context) (bool, error) { return false, nil })
	}
	return v, err
}

// loopTask is work for the checkpoint loop. Its do function reports whether a checkpoint is due
// immediately.
type errand struct {
	do   func(context.Context) (due bool, err error)
	done chan error // capacity 1
}

var errLinkEnded = fmt.Errorf("%w: it has ended", replica.ErrLink)

// runBetweenCheckpoints runs do in the checkpoint loop, between two checkpoints. It fails if there
// is no link to the peer.
func (p *Protector) between(ctx context.Context, do func(context.Context) (bool, error)) error {
	p.mu.Lock()
	loop := p.loop
	p.mu.Unlock()
	if loop == nil {
		return errLinkEnded
	}
	e := errand{do, make(chan error, 1)}
	select {
	case p.errands <- e:
		return <-e.done
	case <-loop:
		return errLinkEnded
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// runTask runs a task in the checkpoint loop. An error that it returns closes the link.
func (p *Protector) run(ctx context.Context, e errand) (due bool, err error) {
	release, err := p.use(ctx)
	if err == nil {
		due, err = e.do(ctx)
		release()
	}
	if e.done <- err; errors.Is(err, replica.ErrNotNow) {
		err = nil
	}
	return due, err
}

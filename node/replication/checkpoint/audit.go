package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/replication/replica"
	"vmctl/vm/memory"
)

// The audit verifies the dirty-page tracker by hashing guest memory at a fixed rate between
// checkpoints.
const (
	auditRate             = 32 << 20         // bytes per second: 16 GiB in 9 minutes, at about 1 % of a core
	auditStepBytes        = 4 << 20          // bytes per step; delays a checkpoint by at most a millisecond
	auditTimeDivisor      = 25               // a slow or busy host spends at most 1/25 of its time on the audit
	minAuditSweepInterval = 10 * time.Second // minimum time between the starts of two passes over guest memory
)

// auditor is the progress of the background audit, which hashes guest memory to find writes that
// the dirty-page tracker missed. Only the checkpoint loop uses it.
type auditor struct {
	spentUntil time.Time // the next step is measured from this time, to keep the hashing at auditRate
	sweepStart time.Time // start of the current pass over all of guest memory
	sweeps     int       // number of completed passes over all of guest memory
	missed     bool      // the tracker has missed a page at least once
}

// audit hashes the next part of guest memory, if that is due, to find writes that the dirty-page
// tracker missed. It reports whether the replica needs a repair.
func (p *Protector) audit(now time.Time) (repair bool, err error) {
	due := min(int64(now.Sub(p.auditor.spentUntil).Seconds()*auditRate), auditStepBytes)
	if due < auditStepBytes/4 {
		return false, nil
	}
	select {
	case p.captureLock <- struct{}{}:
		defer func() { <-p.captureLock }()
	default: // a snapshot is capturing the guest
		return false, nil
	}
	p.auditor.spentUntil = now
	repair, err = p.auditBytes(now, due)
	if idleUntil := now.Add(auditTimeDivisor * time.Since(now)); idleUntil.Sub(now) > connectionsInterval && idleUntil.After(p.auditor.spentUntil) {
		p.auditor.spentUntil = idleUntil
	}
	return repair, err
}

func (p *Protector) auditBytes(now time.Time, bytes int64) (repair bool, err error) {
	a := &p.auditor
	if a.sweepStart.IsZero() {
		a.sweepStart = now
	}
	end, err := p.copy.CheckDirtyTracking(bytes)
	if errors.Is(err, memory.ErrMissedWrite) {
		a.missed = true
		return true, nil
	}
	if end {
		a.spentUntil, a.sweepStart, a.sweeps = a.sweepStart.Add(minAuditSweepInterval), time.Time{}, a.sweeps+1
	}
	return false, err
}

// MemoryVerifyResult is the result of comparing guest memory with the replica. Compared and
// Differed are in bytes.
type MemoryVerifyResult struct {
	Compared, Differed int64
	TrackerMissedWrite bool // the dirty-page tracker had missed a page
}

// VerifyMemory hashes all guest memory to find writes that dirty page tracking missed. It then
// compares the replica's memory with what was sent to it. Checkpoints continue meanwhile, and a
// checkpoint has repaired any differences by the time VerifyMemory returns. progress is called
// after each step.
func (p *Protector) VerifyMemory(ctx context.Context, progress func(MemoryVerifyResult)) (v MemoryVerifyResult, err error) {
	if p.sender == nil {
		return v, nil
	}
	defer func() {
		if err != nil {
			err = fmt.Errorf("compare the memory: %w", err)
		}
	}()
	var before auditor
	err = p.runBetweenCheckpoints(ctx, func(context.Context) (bool, error) {
		p.copy.RestartDirtyTrackingCheck()
		before = p.auditor
		return false, nil
	})
	for done := false; err == nil && !done; progress(v) {
		err = p.runBetweenCheckpoints(ctx, func(context.Context) (bool, error) {
			repair, err := p.auditBytes(time.Now(), 4*auditStepBytes)
			done, v.TrackerMissedWrite = p.auditor.sweeps > before.sweeps, p.auditor.missed && !before.missed
			return repair, err
		})
	}
	var c replica.RAMCompareResult
	for ; err == nil && !c.ReachedEnd; progress(v) {
		err = p.runBetweenCheckpoints(ctx, func(ctx context.Context) (_ bool, err error) {
			c, err = p.sender.CompareRAM(ctx, c.NextBlock)
			v.Compared, v.Differed = v.Compared+int64(c.Pages)*memory.PageSize, v.Differed+int64(c.DifferingPages)*memory.PageSize
			return c.DifferingPages > 0, err
		})
	}
	// The loop runs this empty task only after the checkpoint that repairs the replica, so the call
	// waits for the repair.
	if err == nil && (v.TrackerMissedWrite || v.Differed > 0) {
		err = p.runBetweenCheckpoints(ctx, func(context.Context) (bool, error) { return false, nil })
	}
	return v, err
}

// loopTask is work for the checkpoint loop. Its do function reports whether a checkpoint is due
// immediately.
type loopTask struct {
	do   func(context.Context) (due bool, err error)
	done chan error // capacity 1
}

var errLinkClosed = fmt.Errorf("%w: the link is closed", replica.ErrLinkLost)

// runBetweenCheckpoints runs do in the checkpoint loop, between two checkpoints. It fails if there
// is no link to the peer.
func (p *Protector) runBetweenCheckpoints(ctx context.Context, do func(context.Context) (bool, error)) error {
	p.mu.Lock()
	loop := p.loopDone
	p.mu.Unlock()
	if loop == nil {
		return errLinkClosed
	}
	task := loopTask{do, make(chan error, 1)}
	select {
	case p.tasks <- task:
		return <-task.done
	case <-loop:
		return errLinkClosed
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// runTask runs a task in the checkpoint loop. An error that it returns closes the link.
func (p *Protector) runTask(ctx context.Context, task loopTask) (due bool, err error) {
	release, err := p.lockCapture(ctx)
	if err == nil {
		due, err = task.do(ctx)
		release()
	}
	if task.done <- err; errors.Is(err, replica.ErrCompareUnavailable) {
		err = nil
	}
	return due, err
}

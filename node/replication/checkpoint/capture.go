package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/vm/memory"
)

// Stats describes a committed checkpoint and its cost.
type Stats struct {
	Sequence           uint64
	Time               time.Time     // when the guest was paused
	PrepareTime        time.Duration // from the start of the checkpoint to the pause
	Pause              time.Duration // how long the guest was paused
	Bytes              int64         // bytes of RAM and device state sent
	Full               bool
	PagesCopiedInPause uint64        // pages copied during the pause
	SincePrevious      time.Duration // time since the previous checkpoint's pause; 0 for the first
	SendTime           time.Duration // from the first byte to the peer's acknowledgement
	RateLimitWait      time.Duration // part of SendTime spent in the rate limiter
	SlowdownTime       time.Duration // part of Pause added to slow the guest down
	PageBytes          int64         // uncompressed size of the pages sent
	Rate               int64         // uncompressed bytes per second, measured on large transfers; 0 if unknown
	Throttled          float64       // fraction of time that the guest was paused during pre-copy

	effort effort
	wasted time.Duration // how long a failed checkpoint paused or throttled the guest
}

func (p *Protector) framesToReplay(sequence uint64) []byte {
	if p.config.Output == nil {
		return nil
	}
	return p.config.Output.FramesToReplay(sequence)
}

// checkpoint captures a checkpoint and sends it.
func (p *Protector) checkpoint(ctx context.Context) (Stats, error) {
	return takeCheckpoint(ctx, p, p.config.Replica.IsOutdated)
}

// takeCheckpoint implements checkpoint. isOutdated reports whether the peer may discard its current
// checkpoint; nil means that it may not.
func takeCheckpoint(ctx context.Context, p *Protector, isOutdated func() bool) (Stats, error) {
	release, err := p.lockCapture(ctx)
	if err != nil {
		return Stats{}, err
	}
	defer release()
	began := time.Now()
	var captured capturedState
	awaitResume, err := p.captureCheckpoint(ctx, &captured, isOutdated != nil && isOutdated())
	if err != nil {
		wasted := captured.pause
		if errors.Is(err, errTooBusy) {
			wasted = time.Since(began)
		}
		return Stats{wasted: wasted}, fmt.Errorf("take a checkpoint: %w", err)
	}
	// Check that no write has bypassed QEMU's mirror jobs. A failed job stays failed, so the check
	// can run after the pause, in parallel with the transfer.
	var check sync.WaitGroup
	defer check.Wait()
	var checkErr error
	check.Go(func() {
		if checkErr = awaitResume(); checkErr == nil {
			checkErr = p.checkMirrorsAfterPause(ctx, captured.wasRunning)
		}
	})
	out := captured.OutgoingCheckpoint
	out.Output = p.framesToReplay(out.Sequence)
	out.BeforeCommit = func() error { check.Wait(); return checkErr }
	out.Outdated, out.OutputAwaitsCommit = isOutdated != nil && isOutdated(), p.budget().Latency > 0
	out.IsMigrationRound = (p.config.CheckpointPolicy != nil && p.config.CheckpointPolicy.IsMigrationRound()) || p.mustNotBeResumed(out)
	sent, err := p.sender.SendCheckpoint(ctx, out)
	if check.Wait(); checkErr != nil {
		return Stats{}, fmt.Errorf("take a checkpoint: %w", checkErr)
	}
	if err != nil {
		return Stats{}, err
	}
	p.stopBootableWatch()
	if p.config.Output != nil {
		p.config.Output.ReleaseCheckpoint(captured.Sequence)
	}
	p.protectColdPages(captured.memory)
	p.copy.Buffer().FreeUnused(p.retainedBufferSize(sent))
	p.log.Debug(
		"checkpoint",
		"sequence", captured.Sequence,
		"precopy", captured.effort.reading,
		"pause", captured.pause,
		"stop", captured.pausedAt.Sub(captured.requestedAt),
		"memory", captured.memory.Duration,
		"devices", captured.deviceTime,
		"continue", captured.resumeTime,
		"send", sent.WriteTime,
		"acknowledge", sent.Duration-sent.WriteTime,
		"link", sent.Waits.Link,
		"partner", sent.Waits.PeerCPU+sent.Waits.PeerDrive,
		"read", captured.memory.PagesRead,
		"pages", sent.Pages,
		"patched", sent.Patched,
		"bytes", sent.Bytes+uint64(sent.DeviceStateBytes),
	)
	return Stats{
		Sequence:           captured.Sequence,
		Time:               captured.pausedAt,
		PrepareTime:        max(captured.requestedAt.Sub(began)-sent.PrecopyTime, 0),
		Throttled:          captured.throttled,
		effort:             p.effortOf(&captured, sent),
		Pause:              captured.pause,
		Full:               sent.Full,
		PagesCopiedInPause: captured.memory.PagesChanged,
		Bytes:              int64(sent.Bytes) + int64(sent.DeviceStateBytes),
		SendTime:           sent.Duration,
		RateLimitWait:      sent.RateLimitWait,
		SlowdownTime:       captured.slowdownTime,
		PageBytes:          int64(sent.Pages+sent.Patched) * memory.PageSize,
		Rate:               sent.Rate,
	}, nil
}

// captureCheckpoint runs pre-copy, assigns a sequence number and captures the guest. If output is waiting, it may
// return while the guest is still being resumed. After a success, the caller must call awaitResume before it
// reads the timings in captured.
func (p *Protector) captureCheckpoint(ctx context.Context, captured *capturedState, outdated bool) (awaitResume func() error, err error) {
	captured.Outdated = outdated
	if err := p.sender.CheckPeerHasSpaceForRAM(ctx, outdated); err != nil {
		return nil, err
	}
	p.settleAttachedReads(ctx, p.readPatience()) // a long wait after pre-copy would leave more pages for the pause
	if err := p.precopy(ctx, captured); err != nil {
		return nil, err
	}
	p.settleBeforePause(ctx, captured)
	p.settleAttachedReads(ctx, p.readPatience())
	if captured.Sequence, err = p.sender.NextSequence(); err != nil {
		return nil, err
	}
	captured.copyMemory = func(ctx context.Context) (memory.CopyStats, error) {
		stats, err := p.copyPaused(ctx)
		if err == nil && p.copy.PendingPages() > 0 {
			err = errOverflow
		}
		return stats, err
	}
	if p.budget().Latency > 0 {
		captured.complete = make(chan struct{})
	}
	captured.releaseSlot = p.config.PauseSerializer.acquire(ctx)
	resumed := make(chan error, 1)
	go func() {
		err := p.pauseAndCapture(ctx, captured, p.maxPause(), nil)
		captured.releaseSlot()
		resumed <- err
	}()
	awaitResume = func() error { return <-resumed }
	select {
	case <-captured.complete:
	case err = <-resumed:
		awaitResume = func() error { return nil }
	}
	if err != nil {
		p.lastPrecopy = precopyHistory{changed: unknownPages}
		return nil, err
	}
	p.updatePrecopyHistory(captured)
	return awaitResume, nil
}

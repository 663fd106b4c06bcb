package mirror

import (
	"context"

	"vmctl/vm/wait"
)

// These constants control how Verify confirms that a chunk differs.
const (
	comparesPerRound = 5  // comparisons of a chunk per round; one match shows that the chunk is equal
	roundsToConfirm  = 2  // a chunk differs if it mismatches in this many consecutive rounds without a guest write
	maxVerifyRounds  = 30 // after this many rounds, Verify gives up on the chunk and reports it as unsettled
)

// suspect is a chunk whose hash differed in the first comparison.
type suspect struct {
	chunk      *batch
	requeues   int // link.requeues at the start of the round
	mismatches int // consecutive rounds with a mismatch and no guest write
}

// verifyBatch compares one batch and rechecks the chunks that appear to differ.
func (p *verification) verifyBatch(ctx context.Context, b *batch, v *VerifyResult) error {
	runs, err := p.compareOnce(ctx, b)
	if err != nil {
		return err
	}
	var suspects []*suspect
	for _, r := range runs {
		for from := r.Start; from < r.End; from += chunkSize {
			chunk := &batch{disk: b.disk, off: b.off + from, length: min(chunkSize, r.End-from)}
			suspects = append(suspects, &suspect{chunk: chunk})
		}
	}
	for round := 0; len(suspects) > 0 && len(v.Differs) == 0; round++ {
		if round == maxVerifyRounds {
			for _, s := range suspects {
				v.UnverifiedBusyBytes += s.chunk.length
			}
			return nil
		}
		if suspects, err = p.recheckSuspects(ctx, suspects, v); err != nil {
			return err
		}
	}
	return nil
}

// recheckSuspects compares the chunks that appeared to differ again, and returns those that still
// differ.
//
// The peer's hash includes every write forwarded before the hash request, because the request
// follows those writes in the stream. A write can therefore be on the guest's disk but missing from
// the hash for only two reasons. Either QEMU forwards the write later, which is recorded for the
// chunk, or the range was discarded and is queued for resync. In both cases the round proves
// nothing. A chunk really differs if it mismatches and is not written from before the comparison
// until forwardDelay after it.
func (p *verification) recheckSuspects(ctx context.Context, suspects []*suspect, v *VerifyResult) ([]*suspect, error) {
	for _, s := range suspects {
		s.requeues = p.l.watchChunk(s.chunk)
	}
	defer func() {
		for _, s := range suspects {
			p.l.unwatchChunk(s.chunk)
		}
	}()
	var left []*suspect
	for _, s := range suspects {
		differs, err := p.alwaysDiffers(ctx, s.chunk)
		if err != nil {
			return nil, err
		}
		if differs {
			left = append(left, s)
		}
	}
	if len(left) == 0 {
		return nil, nil
	}
	if !wait.Sleep(ctx, p.l.r.forwardDelay) {
		return nil, ctx.Err()
	}
	p.tallyRound(left, v)
	return left, nil
}

// alwaysDiffers reports whether a chunk differs in each of comparesPerRound comparisons.
func (p *verification) alwaysDiffers(ctx context.Context, chunk *batch) (differs bool, err error) {
	for range comparesPerRound {
		runs, err := p.compareOnce(ctx, chunk)
		if err != nil || len(runs) == 0 {
			return false, err
		}
	}
	return true, nil
}

// tallyRound records the outcome of a round of comparisons. A chunk is confirmed to differ after it
// mismatches in roundsToConfirm consecutive rounds without a guest write or a resync.
func (p *verification) tallyRound(left []*suspect, v *VerifyResult) {
	p.l.r.mu.Lock()
	defer p.l.r.mu.Unlock()
	for _, s := range left {
		quiet := len(s.chunk.touched) == 0 && p.l.requeues == s.requeues && p.l.r.bitmap.isClean()
		if !quiet {
			s.mismatches = 0
		} else if s.mismatches++; s.mismatches == roundsToConfirm {
			v.Differs = append(v.Differs, DiskRange{p.l.r.opts.Disks[s.chunk.disk].Name, s.chunk.off, s.chunk.length})
		}
	}
}

// compareOnce compares a batch once and returns the runs that differ.
func (p *verification) compareOnce(ctx context.Context, b *batch) ([]diffRun, error) {
	buf := p.buf[:b.length]
	call := p.l.requestHashes(b)
	if err := p.sources.read(ctx, b.disk, buf, b.off); err != nil {
		p.l.discardReply(call)
		return nil, err
	}
	select {
	case <-call.done:
		return differingRuns(buf, call), nil
	case <-p.l.ctx.Done():
		return nil, context.Cause(p.l.ctx)
	}
}

// watchChunk starts recording the guest writes to b. It returns l.requeues, from which the caller
// can later tell whether a resync was queued meanwhile, or -1 if a resync is already in progress.
func (l *link) watchChunk(b *batch) int {
	l.r.mu.Lock()
	defer l.r.mu.Unlock()
	b.touched = nil
	l.watched[b] = struct{}{}
	if !l.r.bitmap.isClean() {
		return -1
	}
	return l.requeues
}

func (l *link) unwatchChunk(b *batch) {
	l.r.mu.Lock()
	defer l.r.mu.Unlock()
	delete(l.watched, b)
}

package mirror

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/store/sparse"
	"vmctl/vm/wait"
)

var (
	// errDiffers ends a link whose supposedly in-sync replica differs from the disk.
	errDiffers = errors.New("replica differs from the disk")
	// ErrVerifyRunning means that another Verify is already running.
	ErrVerifyRunning = errors.New("a verification is under way")
)

// maxRanges limits the differing ranges that are kept for reports.
const maxRanges = 256

// DiskRange is a byte range of a disk.
type DiskRange struct {
	Disk           string
	Offset, Length int64
}

// VerifyResult is the progress or final result of a Verify.
type VerifyResult struct {
	Compared, Total     int64       // in bytes
	SkippedHoleBytes    int64       // bytes of Compared that were skipped as holes on both hosts
	Differs             []DiskRange // confirmed differences; Verify stops at the first ones
	UnverifiedBusyBytes int64       // bytes in chunks that were written too often to be verified
}

// DifferingBytes returns the total length of Differs.
func (v VerifyResult) DifferingBytes() (sum int64) {
	for _, r := range v.Differs {
		sum += r.Length
	}
	return sum
}

// Verify compares the disks with an in-sync replica without delaying writes, markers or
// checkpoints. It calls progress after every MiB, and also when it confirms a difference, before
// acting on the difference.
//
// A confirmed difference ends the verification and makes the replica untrusted. The replica is
// first durably outdated, then the link ends with errDiffers, and the next link repairs the replica
// with a full resync. Verify returns once the link has ended.
//
// Verify returns ErrNotInSync if the replica is not in sync or the link is lost.
func (r *Replicator) Verify(ctx context.Context, progress func(VerifyResult)) (VerifyResult, error) {
	v := VerifyResult{Total: r.total}
	l, err := r.beginVerify()
	if err != nil {
		return v, err
	}
	defer r.endVerify(l)
	caller := ctx
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(l.ctx, cancel)()
	pass := &verification{l: l, sources: newSources(r.opts.Disks), buf: make([]byte, batchSize)}
	defer pass.sources.close()
	data := make([][]sparse.Range, len(r.opts.Disks))
	for disk, d := range r.opts.Disks {
		var holes []sparse.Range
		for off := int64(0); off < d.Size && ctx.Err() == nil; off += holeWindow {
			holes = append(holes, l.commonHoles(ctx, pass.sources, disk, off)...)
		}
		for _, hole := range holes {
			v.SkippedHoleBytes += hole.Len()
		}
		data[disk] = sparse.Between(0, d.Size).Without(holes)
	}
	v.Compared = v.SkippedHoleBytes
	for disk, spans := range data {
		for _, s := range spans {
			for off := s.Start; off < s.End; off += batchSize {
				b, began := &batch{disk: disk, off: off, length: min(batchSize, s.End-off)}, time.Now()
				if err := pass.verifyBatch(ctx, b, &v); err != nil {
					return v, pass.explainError(ctx, err)
				}
				if len(v.Differs) > 0 {
					if err := r.checkSource(ctx); err != nil {
						v.Differs = nil
						return v, pass.explainError(ctx, err)
					}
					progress(v)
					return v, pass.reportMismatch(caller)
				}
				v.Compared += b.length
				pass.yield(ctx, time.Since(began))
				progress(v)
			}
		}
	}
	return v, nil
}

// yield gives way to the guest: if a guest write is waiting, it pauses for as long as the last
// batch took, up to maxYield.
func (p *verification) yield(ctx context.Context, took time.Duration) {
	if p.l.r.State().UnacknowledgedWrites > 0 {
		wait.Sleep(ctx, min(took, maxYield))
	}
}

func (r *Replicator) beginVerify() (*link, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	l := r.link
	switch {
	case l == nil || l.phase() != InSync:
		return nil, fmt.Errorf("verify the replica: %s: %w", r.state().Phase, ErrNotInSync)
	case l.watched != nil:
		return nil, fmt.Errorf("verify the replica: %w", ErrVerifyRunning)
	}
	l.watched = map[*batch]struct{}{}
	return l, nil
}

func (r *Replicator) endVerify(l *link) {
	r.mu.Lock()
	defer r.mu.Unlock()
	l.watched = nil
}

// verification is the state of one Verify call.
type verification struct {
	l       *link
	sources *sources
	buf     []byte
}

// explainError returns the error to report for a verification that ended early.
func (p *verification) explainError(ctx context.Context, err error) error {
	if p.l.ctx.Err() != nil {
		return fmt.Errorf("verify the replica: the link was lost: %w: %w", context.Cause(p.l.ctx), ErrNotInSync)
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return fmt.Errorf("verify the replica: %w", err)
}

// reportMismatch marks everything dirty, makes callbackLoop outdate the replica, and waits for the
// link to end.
func (p *verification) reportMismatch(ctx context.Context) error {
	r := p.l.r
	r.mu.Lock()
	p.l.mismatch = true // even if the link is already lost, the next one does a full resync
	r.maybeInconsistent = true
	p.l.beginHold(ResyncBegin{})
	err := r.bitmap.addAll()
	if r.opts.Ledger != nil { // either host's disk may be the wrong one, so the ledger cannot be trusted
		err = errors.Join(err, r.opts.Ledger.InvalidateAsAltered("a verification has found a difference"))
		r.bindLedger()
	}
	r.mu.Unlock()
	if err != nil {
		r.log.Error("the replica differs, but the need for a repair cannot be recorded; the repair is skipped if this agent is killed now", "error", err)
	}
	r.wakeCallbackLoop()
	select {
	case <-p.l.exited:
		return nil
	case <-ctx.Done(): // the replica is marked outdated even though the caller stops waiting
		return ctx.Err()
	}
}

// degradeAfterMismatch outdates the replica and ends its link.
func (r *Replicator) degradeAfterMismatch(ctx context.Context, l *link) error {
	ctx, cancel := context.WithTimeout(ctx, r.opts.MarkOutdatedTimeout)
	defer cancel()
	if err := r.opts.MarkReplicaOutdated(ctx); err != nil {
		r.log.Error("the replica differs and cannot be marked outdated yet; checkpoints are suspended", "error", err)
		return err
	}
	r.mu.Lock()
	r.outdated = true
	r.broadcast()
	r.mu.Unlock()
	l.abort(errDiffers)
	return nil
}

// ResyncedRanges returns the first 256 ranges that the current link's resync has sent.
func (r *Replicator) ResyncedRanges() []DiskRange {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.link == nil {
		return nil
	}
	return append([]DiskRange(nil), r.link.sentRanges...)
}

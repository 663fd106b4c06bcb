package mirror

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/node/replication/undo"
	"vmctl/store/sparse"
	"vmctl/vm/wait"
)

const (
	// resyncWorkers is the number of 1 MiB batches that a resync compares concurrently. Several
	// workers hide the network round trip, but a guest write may have to queue behind one batch per
	// worker.
	resyncWorkers = 4
	// mergeThreshold limits the list of guest writes that overlap a resync batch. Above this
	// length, adjacent and overlapping ranges in the list are merged.
	mergeThreshold = 512
	// sourceRetryDelay is the pause after a failed read of the live disk.
	sourceRetryDelay = 200 * time.Millisecond
)

// batch is a disk range that is being compared with the replica.
type batch struct {
	disk    int
	off     int64
	length  int64
	touched []sparse.Range // ranges of guest writes forwarded since the comparison began
}

// peerRequest is an outstanding HashRequest or HoleMapRequest.
type peerRequest struct {
	since  time.Time
	chunks int
	sums   []undo.ContentHash
	holes  []int64 // the reply, if this is a HoleMapRequest; chunks is 0 then
	done   chan struct{}
}

// touch records a guest write in every overlapping batch that a resync or Verify is comparing,
// because the data read for that batch may now be stale. r.mu must be held.
func (l *link) touch(disk int, off, length int64) {
	touchIn(l.batches, disk, off, length)
	touchIn(l.watched, disk, off, length)
}

func touchIn(batches map[*batch]struct{}, disk int, off, length int64) {
	for b := range batches {
		from, to := max(off, b.off), min(off+length, b.off+b.length)
		if b.disk == disk && from < to {
			b.touched = append(b.touched, sparse.Between(from, to))
			if len(b.touched) > mergeThreshold {
				b.touched = sparse.Merge(b.touched)
			}
		}
	}
}

func (l *link) wakeWorkers() {
	for range resyncWorkers {
		select {
		case l.workerWake <- struct{}{}:
		default:
			return
		}
	}
}

// resyncWorker compares batches until the link ends.
func (l *link) resyncWorker(sources *sources) {
	buf := make([]byte, batchSize)
	for l.ctx.Err() == nil {
		b, delay := l.beginBatch()
		if b == nil {
			l.waitForWork(delay)
			continue
		}
		var err error
		began := time.Now()
		if l.extendIfHole(b, sources) {
			err = l.resyncHole(b)
		} else {
			err = l.resyncBatch(b, buf[:b.length], sources)
		}
		l.finishBatch(b, err, time.Since(began))
		if errors.Is(err, ErrUnreadable) && l.r.State().Phase != InSync { // a bad sector stays, so the resync would never end
			l.abort(err)
		} else if err != nil && l.ctx.Err() == nil {
			l.r.log.Warn("cannot compare a chunk with the replica; retrying", "disk", l.r.opts.Disks[b.disk].Name, "offset", b.off, "error", err)
			wait.Sleep(l.ctx, sourceRetryDelay)
		}
	}
}

// beginBatch takes the next batch to compare and starts recording the guest writes that overlap it.
// If no batch is available, wait is the time until the next attempt, or 0 to wait for a wakeup.
func (l *link) beginBatch() (b *batch, wait time.Duration) {
	l.r.mu.Lock()
	defer l.r.mu.Unlock()
	now := time.Now()
	if wait := l.nextBatchAt.Sub(now); wait > 0 {
		return nil, wait
	}
	if l.mismatch { // Verify found a difference: outdate the replica before repairing it
		return nil, 0
	}
	if l.r.resyncHolds > 0 {
		return nil, 0
	}
	disk, off, length, ok := l.r.bitmap.take()
	if !ok {
		return nil, 0
	}
	if rate := l.r.rateLimit(); rate > 0 {
		l.nextBatchAt = later(l.nextBatchAt, now.Add(-rateBurst)).Add(time.Duration(float64(length) / float64(rate) * float64(time.Second)))
	}
	b = &batch{disk: disk, off: off, length: length}
	l.batches[b] = struct{}{}
	return b, 0
}

// waitForWork blocks until the worker is woken, the link ends, or a nonzero wait has elapsed.
func (l *link) waitForWork(wait time.Duration) {
	var due <-chan time.Time
	if wait > 0 {
		timer := time.NewTimer(wait)
		defer timer.Stop()
		due = timer.C
	}
	select {
	case <-l.ctx.Done():
	case <-l.workerWake:
	case <-due:
	}
}

// rateBurst limits how far a rate-limited resync may catch up after an idle period: by this much
// time's worth of data.
const rateBurst = 50 * time.Millisecond

// maxYield limits a single pause that a resync or verification makes for guest writes.
const maxYield = 250 * time.Millisecond

// finishBatch ends the comparison of a batch, and requeues the batch if it failed. If a guest write
// is waiting, all workers pause for as long as the batch took, up to maxYield.
func (l *link) finishBatch(b *batch, err error, took time.Duration) {
	l.r.mu.Lock()
	defer l.r.mu.Unlock()
	if l.r.waiting > 0 {
		l.nextBatchAt = later(l.nextBatchAt, time.Now().Add(min(took, maxYield)))
	}
	delete(l.batches, b)
	if err != nil {
		l.r.bitmap.requeue(b.disk, b.off, b.length)
	} else {
		l.r.bitmap.done(b.disk, b.off, b.length, l.activeSpans(b.disk))
	}
	if l.r.bitmap.isClean() {
		l.r.wakeCallbackLoop()
	}
	if l.r.resyncHolds > 0 && l.r.bitmap.active == 0 {
		l.r.broadcast()
	}
}

// holdResync keeps the workers from starting further batches until release is called.
func (r *Replicator) holdResync() (release func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.resyncHolds++
	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		if r.resyncHolds--; r.resyncHolds == 0 && r.link != nil {
			r.link.wakeWorkers()
		}
	}
}

// AwaitDiscards waits until the replica has followed the guest's discards, but at most for limit. After a
// switchover, the rest would be copied back, and take space on both hosts.
func (r *Replicator) AwaitDiscards(ctx context.Context, limit time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for ctx.Err() == nil {
		r.mu.Lock()
		pending := r.link != nil && r.link.phase() == InSync && !r.bitmap.isClean()
		r.mu.Unlock()
		if !pending {
			return
		}
		wait.Sleep(ctx, 20*time.Millisecond)
	}
}

// SuspendResync waits until only the guest's writes change the replica, and keeps it so until resume is
// called. A switchover needs that, because a resync of discarded chunks would write after its final marker.
func (r *Replicator) SuspendResync(ctx context.Context) (resume func(), _ error) {
	resume = r.holdResync()
	for {
		r.mu.Lock()
		active, changed := r.bitmap.active, r.changed
		r.mu.Unlock()
		if active == 0 {
			return resume, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			resume()
			return nil, fmt.Errorf("wait for the resync of discarded ranges: %w", context.Cause(ctx))
		}
	}
}

// activeSpans returns the ranges of a disk that are being compared. r.mu must be held.
func (l *link) activeSpans(disk int) (all []sparse.Range) {
	for b := range l.batches {
		if b.disk == disk {
			all = append(all, sparse.Between(b.off, b.off+b.length))
		}
	}
	return all
}

// resyncBatch compares one batch with the replica and sends the chunks that differ. It returns once
// the peer has acknowledged them.
func (l *link) resyncBatch(b *batch, buf []byte, sources *sources) error {
	call := l.requestHashes(b)
	if err := sources.read(l.ctx, b.disk, buf, b.off); err != nil {
		l.discardReply(call)
		return err
	}
	select {
	case <-call.done:
	case <-l.ctx.Done():
		return l.ctx.Err()
	}
	runs := differingRuns(buf, call)
	if len(runs) > 0 {
		if err := l.r.checkSource(l.ctx); err != nil {
			return err
		}
	}
	endTransfer := l.beginResyncTransfer(runs)
	defer endTransfer()
	last := l.sendDiffering(b, buf, runs)
	if last == nil {
		return nil
	}
	select {
	case <-last.done:
		return nil
	case <-l.ctx.Done(): // sendLoop may still read buf, so the caller must not reuse it
		return l.ctx.Err()
	}
}

func (r *Replicator) checkSource(ctx context.Context) error {
	if r.opts.CheckSource == nil {
		return nil
	}
	return r.opts.CheckSource(ctx)
}

// requestHashes asks the peer for the hashes of a batch.
func (l *link) requestHashes(b *batch) *peerRequest {
	call := &peerRequest{
		since: time.Now(), done: make(chan struct{}),
		chunks: int((b.length + chunkSize - 1) / chunkSize),
	}
	l.r.mu.Lock()
	defer l.r.mu.Unlock()
	l.lastRequestID++
	l.requests[l.lastRequestID] = call
	l.push(frame{KindHashRequest, &HashRequest{Disk: uint32(b.disk), ID: l.lastRequestID, Offset: b.off, Count: uint32(call.chunks)}})
	return call
}

// discardReply waits for the reply to a request that is no longer needed. The request must stay
// registered, because an unmatched reply is a protocol error.
func (l *link) discardReply(call *peerRequest) {
	select {
	case <-call.done:
	case <-l.ctx.Done():
	}
}

// diffRun is a run of adjacent differing chunks, either all zero or all containing data.
type diffRun struct {
	sparse.Range // relative to the batch
	zero         bool
}

// differingRuns returns the chunks of buf whose hashes differ from the peer's, merged into runs.
func differingRuns(buf []byte, call *peerRequest) []diffRun {
	var runs []diffRun
	for i := range call.chunks {
		from := int64(i) * chunkSize
		to := min(from+chunkSize, int64(len(buf)))
		chunk := buf[from:to]
		if call.sums[i].Matches(chunk) {
			continue
		}
		zero := undo.IsZero(chunk)
		if n := len(runs); n > 0 && runs[n-1].End == from && runs[n-1].zero == zero {
			runs[n-1].End = to
			continue
		}
		runs = append(runs, diffRun{sparse.Between(from, to), zero})
	}
	return runs
}

// sendDiffering queues the differing runs for the peer. It leaves out ranges that the guest has
// written since buf was read, because the peer gets newer data for them. It returns the pending ack
// of the last frame, or nil if it queued nothing.
func (l *link) sendDiffering(b *batch, buf []byte, runs []diffRun) *pendingAck {
	l.r.mu.Lock()
	defer l.r.mu.Unlock()
	var last *pendingAck
	now := time.Now()
	b.touched = sparse.Merge(b.touched)
	for _, r := range runs {
		for _, part := range sparse.Between(b.off+r.Start, b.off+r.End).Without(b.touched) {
			var data []byte
			if !r.zero {
				data = buf[part.Start-b.off : part.End-b.off]
			}
			last = l.pushWrite(b.disk, part.Start, part.Len(), data, now)
			l.sent += part.Len()
			if len(l.sentRanges) < maxRanges {
				l.sentRanges = append(l.sentRanges, DiskRange{l.r.opts.Disks[b.disk].Name, part.Start, part.Len()})
			}
		}
	}
	return last
}

// sources holds an open reader for each of the guest's disks. A link's resync workers share the
// readers.
type sources struct {
	disks []Disk
	mu    sync.Mutex
	open  []LiveDiskReader
	data  []sparse.Range // last data extent seen on each disk
}

func newSources(disks []Disk) *sources {
	return &sources{disks: disks, open: make([]LiveDiskReader, len(disks)), data: make([]sparse.Range, len(disks))}
}

// ErrUnreadable ends a link because the owner's own disk has a read error.
var ErrUnreadable = errors.New("cannot read the guest's disk")

// readAttempts tells a read error from a QEMU that exits: it reports both by closing the connection, but accepts no new one then.
const readAttempts = 4

// read fills buf from a disk, and opens the disk's reader if necessary. Canceling ctx interrupts the read.
func (s *sources) read(ctx context.Context, disk int, buf []byte, off int64) error {
	for attempt := 1; ; attempt++ {
		source, err := s.get(ctx, disk)
		if err != nil {
			return fmt.Errorf("open the live disk %s for comparison: %w", s.disks[disk].Name, err)
		}
		stop := context.AfterFunc(ctx, func() { s.drop(disk, source) })
		_, err = source.ReadAt(buf, off)
		if stop(); err == nil {
			return nil
		}
		if s.drop(disk, source); ctx.Err() != nil {
			return ctx.Err()
		} else if attempt == readAttempts {
			return fmt.Errorf("%w %s at %d: %v", ErrUnreadable, s.disks[disk].Name, off, err)
		}
	}
}

func (s *sources) get(ctx context.Context, disk int) (LiveDiskReader, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.open[disk] == nil {
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		source, err := s.disks[disk].OpenLiveDisk(ctx)
		if err != nil {
			return nil, err
		}
		s.open[disk] = source
	}
	return s.open[disk], nil
}

// drop closes a disk's reader, unless another worker has already done so.
func (s *sources) drop(disk int, source LiveDiskReader) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.open[disk] == source {
		s.open[disk] = nil
		source.Close()
	}
}

// close closes all readers. Call it after the last read.
func (s *sources) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for i, source := range s.open {
		if source != nil {
			s.open[i] = nil
			source.Close()
		}
	}
}

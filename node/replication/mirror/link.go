package mirror

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/replication/ledger"
)

// frame is a message queued for the peer.
type frame struct {
	kind wire.FrameKind
	body any
}

// pendingAck tracks a frame until it is acknowledged or its link is lost.
type pendingAck struct {
	id     uint64
	since  time.Time
	covers uint64           // of a flush: the value of Replicator.forwarded when it was sent
	done   chan struct{}    // closed on ack or loss; may be nil if onDone is set
	acked  bool             // valid once done is closed
	onDone func(acked bool) // called without r.mu
}

// complete records the outcome and wakes the waiter. r.mu must be held. The caller must run the
// returned callback, if any, after releasing r.mu.
func (p *pendingAck) complete(acked bool) func(bool) {
	p.acked = acked
	if p.done != nil {
		close(p.done)
	}
	return p.onDone
}

// link is one replication stream to the peer, for the duration of an AttachStream call. The fields
// below the blank line are guarded by Replicator.mu. Frames are queued under that lock, which
// defines the stream order.
type link struct {
	r          *Replicator
	stream     Stream
	peer       ReplicaInfo
	ctx        context.Context // canceled when the link ends, with the reason as its cause
	abort      context.CancelCauseFunc
	exited     chan struct{} // closed when all goroutines have exited
	wake       chan struct{} // wakes sendLoop
	workerWake chan struct{} // wakes the resync workers

	queue         []frame
	sending       bool          // a goroutine is sending frames
	sendDone      sync.Cond     // signaled when sending becomes false
	pending       []*pendingAck // ordered by id
	flushes       []*pendingAck // ordered by id; they wait for Ack.Synced
	synced        uint64
	lastProgress  time.Time // when acked or synced last advanced
	inconsistent  bool      // the start of a resync was sent, and its end was not
	lastID        uint64
	acked         uint64
	lastHeard     time.Time // time of the peer's last message
	requests      map[uint64]*peerRequest
	lastRequestID uint64
	batches       map[*batch]struct{} // batches being compared
	round         int                 // counts the full resyncs requested, to detect one that starts during a callback
	began         time.Time           // when the latest resync started
	full          bool                // the resync covers all disks completely
	resyncBytes   int64               // bytes that the resync covers
	nextBatchAt   time.Time           // earliest start of the next batch
	ready         bool                // Options.MarkReplicaInSync returned nil after the latest resync
	sent          int64
	sentRanges    []DiskRange // ranges that the resync sent, for reports; at most maxRanges
	skipped       int64       // part of resyncBytes that was a hole on both hosts
	reason        string      // why a full resync is needed

	renew       chan struct{} // requests a new ledger generation
	established chan struct{} // closed after the first attempt to store a ledger generation on both hosts
	accepted    chan string   // generations that the peer has stored

	lastConsistentID    uint64        // ID of the last end-of-resync message sent
	awaitedConsistentID uint64        // ID of the unanswered end-of-resync message, or 0
	consistentAck       chan struct{} // closed when the peer answers that message

	watched  map[*batch]struct{} // chunks that Verify is comparing again; nil if no Verify is running
	requeues int                 // number of times that chunks were queued for resync
	mismatch bool                // Verify confirmed a difference
}

// ReplicaInfo is what the peer reports about its replica before a stream opens.
type ReplicaInfo struct {
	Replica []byte // the replica's identity
	// IsEligible is the owner's addition: the replica is not outdated, and the guest does not run until the resync is
	// complete. A failover meanwhile must find the content from before the resync.
	IsEligible bool
	// MustBeEqual is like IsEligible for a guest that runs, whose writes have waited for this link. It rules out any resync.
	MustBeEqual bool
	// PrecedesAdoption says that AdoptMirrorJobs has yet to add the writes of the previous agent to the ledger. Until then only
	// the resync bitmap counts, so the replica must be the one to which that applies.
	PrecedesAdoption bool
	// Ledger is nil if the peer has no ledger. Such a peer does not accept KindGenerationProposal.
	Ledger *ledger.ReplicaResyncState
}

// AttachStream replicates over stream until the stream fails, ctx is canceled or a newer stream is
// attached. It closes the stream and always returns a non-nil error with the reason. The resync
// starts immediately, so call AttachStream only when the mirror jobs of all disks are running.
func (r *Replicator) AttachStream(ctx context.Context, stream Stream, peer ReplicaInfo) error {
	// After a failover, storing the ledger flushes the images. Do that now, because install would
	// do it under r.mu, which blocks guest writes.
	if r.opts.Ledger != nil {
		if err := r.opts.Ledger.PersistReplicaPromotion(); err != nil {
			stream.Close()
			return err
		}
	}
	l, err := r.install(ctx, stream, peer)
	if err != nil {
		stream.Close()
		return err
	}
	r.mu.Lock()
	resyncBytes := l.resyncBytes // read under the lock: a mirror job that connects may change it
	r.mu.Unlock()
	r.log.Info("replication link attached", "epoch", r.opts.Epoch, "compare", resyncBytes)
	var running sync.WaitGroup
	for _, run := range []func() error{l.sendLoop, l.receiveLoop, l.watchTimeouts, l.renewGenerations} {
		running.Go(func() {
			if err := run(); err != nil {
				l.abort(err)
			}
		})
	}
	sources := newSources(r.opts.Disks)
	running.Go(func() {
		l.skipHoles(sources)
		for range resyncWorkers {
			running.Go(func() { l.resyncWorker(sources) })
		}
	})
	<-l.ctx.Done()
	reason := context.Cause(l.ctx)
	r.detach(l)
	stream.Close()
	running.Wait()
	sources.close()
	r.failPending(l)
	close(l.exited)
	level := slog.LevelWarn
	if ctx.Err() != nil { // this node ended the link on purpose
		level = slog.LevelInfo
	}
	r.log.Log(context.WithoutCancel(ctx), level, "replication link ended", "reason", reason)
	return fmt.Errorf("replication link of %s: %w", r.opts.Guest, reason)
}

// install creates a link and makes it current. It first ends the previous link and waits for it,
// because the old resync workers must requeue their batches before the new workers start.
func (r *Replicator) install(ctx context.Context, stream Stream, peer ReplicaInfo) (*link, error) {
	l := &link{
		r: r, stream: stream, peer: peer, exited: make(chan struct{}), wake: make(chan struct{}, 1),
		workerWake: make(chan struct{}, resyncWorkers), renew: make(chan struct{}, 1), established: make(chan struct{}), accepted: make(chan string, 1),
		requests: map[uint64]*peerRequest{}, batches: map[*batch]struct{}{},
	}
	l.sendDone.L = &r.mu
	for {
		r.mu.Lock()
		old := r.newest
		if old == nil || old.hasExited() {
			break
		}
		r.mu.Unlock()
		old.abort(errReplaced)
		<-old.exited
	}
	defer r.mu.Unlock()
	if r.closed {
		return nil, fmt.Errorf("attach a replication link to %s: %w", r.opts.Guest, errClosed)
	}
	if peer.PrecedesAdoption && (len(peer.Replica) == 0 || !bytes.Equal(peer.Replica, r.replica)) {
		return nil, fmt.Errorf("attach a replication link to %s: %w: it is not the one that the previous agent knew", r.opts.Guest, ErrNotInSync)
	}
	l.ctx, l.abort = context.WithCancelCause(ctx)
	match, err := r.matchReplica(peer)
	if err == nil && peer.IsEligible && match.FullResyncReason != "" && r.bitmap.hasWholeDisk() {
		err = fmt.Errorf("%w, because %s", errFullResync, match.FullResyncReason)
	}
	if err == nil && peer.MustBeEqual && r.bitmap.dirtyBytes > 0 {
		err = fmt.Errorf("%w: %d bytes may differ", ErrNotInSync, r.bitmap.dirtyBytes)
	}
	if err != nil {
		l.abort(err)
		return nil, fmt.Errorf("attach a replication link to %s: %w", r.opts.Guest, err)
	}
	hello := &Hello{
		Guest:      r.opts.Guest,
		Epoch:      r.opts.Epoch,
		Replica:    peer.Replica,
		Generation: match.Generation,
	}
	for _, d := range r.opts.Disks {
		hello.Disks = append(hello.Disks, DiskInfo{Name: d.Name, Size: d.Size})
	}
	l.lastHeard = time.Now()
	l.began = l.lastHeard
	l.push(frame{KindHello, hello})
	l.push(frame{KindFlush, &Flush{ID: l.expectAck(l.began).id, Barrier: true}}) // a barrier may have been lost with the previous link
	if r.bitmap.dirtyBytes > 0 {
		l.beginHold(ResyncBegin{Preserve: peer.IsEligible || r.outdated && !r.maybeInconsistent, MustPreserve: peer.IsEligible})
	}
	l.resyncBytes, l.full = r.bitmap.dirtyBytes, r.bitmap.dirtyBytes == r.total
	if r.bitmap.hasWholeDisk() {
		l.reason = match.FullResyncReason
	}
	r.link, r.newest, r.isPeerGivenUp, r.linkDueAt = l, l, false, time.Time{}
	r.broadcast()
	return l, nil
}

func (l *link) hasExited() bool {
	select {
	case <-l.exited:
		return true
	default:
		return false
	}
}

// detach stops routing new frames to l.
func (r *Replicator) detach(l *link) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.link == l {
		r.link = nil
		r.broadcast()
	}
}

// failPending wakes all writes that wait for an ack on l. A woken write may reuse its buffer, so no
// frame may still be in transmission: sendLoop must have exited, and failPending waits for any
// sendNow call.
func (r *Replicator) failPending(l *link) {
	r.mu.Lock()
	for l.sending {
		l.sendDone.Wait()
	}
	var callbacks []func(bool)
	for _, p := range slices.Concat(l.pending, l.flushes) {
		if call := p.complete(false); call != nil {
			callbacks = append(callbacks, call)
		}
	}
	l.pending, l.flushes, l.queue = nil, nil, nil
	r.mu.Unlock()
	for _, call := range callbacks {
		call(false)
	}
}

// phase returns the link's replication phase. Chunks that the guest has discarded since the last resync
// do not count, because their content is undefined. r.mu must be held.
func (l *link) phase() ReplicaSyncPhase {
	if l.ready && !l.mismatch {
		return InSync
	}
	return Resync
}

// push appends a frame to the send queue. r.mu must be held.
func (l *link) push(f frame) {
	l.queue = append(l.queue, f)
	l.wakeSender()
}

func (l *link) wakeSender() {
	select {
	case l.wake <- struct{}{}:
	default:
	}
}

// expectAck allocates the next frame ID and registers its pending ack. The caller must push the
// frame before releasing r.mu.
func (l *link) expectAck(since time.Time) *pendingAck {
	l.lastID++
	p := &pendingAck{id: l.lastID, since: since, done: make(chan struct{})}
	l.pending = append(l.pending, p)
	return p
}

// pushWrite queues a write, split into frames of at most maxData bytes; nil data writes zeroes. It
// returns the pending ack of the last frame. r.mu must be held.
func (l *link) pushWrite(disk int, off, length int64, data []byte, since time.Time) *pendingAck {
	if data == nil {
		p := l.expectAck(since)
		l.push(frame{KindWriteZeroes, &WriteZeroes{Disk: uint32(disk), ID: p.id, Offset: off, Length: length}})
		return p
	}
	for len(data) > maxData {
		l.lastID++
		l.push(frame{KindWrite, &Write{Disk: uint32(disk), ID: l.lastID, Offset: off, Data: data[:maxData]}})
		data, off = data[maxData:], off+maxData
	}
	p := l.expectAck(since)
	l.push(frame{KindWrite, &Write{Disk: uint32(disk), ID: p.id, Offset: off, Data: data}})
	return p
}

package mirror

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"vmctl/snapshot/ledger"
	"vmctl/snapshot/wire"
)

// frame is a message queued for the peer.
type frame struct {
	kind wire.Kind
	body any
}

// pendingAck tracks a frame until it is acknowledged or its link is lost.
type pending struct {
	id    uint64
	since time.Time
	done  chan struct{}    // closed on ack or loss; if nil, onDone is called instead
	acked bool             // valid once done is closed
	over  func(acked bool) // called without r.mu
}

// complete records the outcome and wakes the waiter. r.mu must be held. The caller must run the
// returned callback, if any, after releasing r.mu.
func (p *pending) end(acked bool) func(bool) {
	p.acked = acked
	if p.done != nil {
		close(p.done)
	}
	return p.over
}

// link is one replication stream to the peer, for the duration of an Attach call. The fields below
// the blank line are guarded by Replicator.mu. Frames are queued under that lock, which defines the
// stream order.
type link struct {
	r      *Replicator
	stream Stream
	peer   Peer
	ctx    context.Context // canceled when the link ends, with the reason as its cause
	lose   context.CancelCauseFunc
	over   chan struct{} // closed when all goroutines have exited
	wake   chan struct{} // wakes sendLoop
	idle   chan struct{} // wakes the resync workers

	queue    []frame
	busy     bool       // a goroutine is sending frames
	calm     sync.Cond  // signaled when sending becomes false
	pending  []*pending // ordered by id
	lastID   uint64
	acked    uint64
	heard    time.Time // time of the peer's last message
	requests map[uint64]*hashCall
	lastCall uint64
	batches  map[*batch]struct{} // batches being compared
	round    int                 // number of full resyncs requested
	began    time.Time           // start of this round's resync
	full     bool                // the resync covers all disks completely
	goal     int64               // bytes that the resync covers
	allowed  time.Time           // earliest start of the next batch
	ready    bool                // InSync returned nil for this round
	sent     int64
	differed []Range // the first maxRanges ranges sent
	skipped  int64   // part of resyncBytes that was a hole on both hosts
	reason   string  // why a full resync is needed

	renew       chan struct{} // requests a new generation
	established chan struct{} // closed after the first attempt at a generation
	accepted    chan string   // generations that the peer has stored

	lastWhole uint64        // ID of the last Consistent sent
	settling  uint64        // ID of the unanswered Consistent, or 0
	settled   chan struct{} // closed when the reply arrives

	watched    map[*batch]struct{} // chunks that Verify suspects; nil if no Verify is running
	disturbed  int                 // number of times that chunks were queued for resync
	distrusted bool                // Verify confirmed a difference
}

// PeerInfo is what the peer reports about its replica before a stream opens. The zero value
// describes a peer that reports nothing.
type Peer struct {
	Replica []byte // the replica's Identity
	Holds   bool   // the peer accepts Hold and Consistent
	Holes   bool   // the peer answers HoleRequest
	// Ledger is nil if the peer has no ledger. Such a peer does not accept KindPropose.
	Ledger *ledger.Report
}

// Attach replicates over stream until the stream fails, ctx is canceled or a newer stream is
// attached. It closes the stream and always returns a non-nil error with the reason. The resync
// starts immediately, so call Attach only when the mirror jobs of all disks are running.
func (r *Replicator) Attach(ctx context.Context, stream Stream, peer Peer) error {
	if r.opts.Ledger != nil { // otherwise install may flush the images while guest writes are blocked
		if err := r.opts.Ledger.SavePromotion(); err != nil {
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
	goal := l.goal // a connecting mirror may change it
	r.mu.Unlock()
	r.log.Info("replication link attached", "epoch", r.opts.Epoch, "compare", goal)
	var running sync.WaitGroup
	for _, run := range []func() error{l.send, l.receive, l.watch, l.renewGenerations} {
		running.Go(func() {
			if err := run(); err != nil {
				l.lose(err)
			}
		})
	}
	sources := newSources(r.opts.Disks)
	running.Go(func() {
		l.skipHoles(sources)
		for range workers {
			running.Go(func() { l.compare(sources) })
		}
	})
	<-l.ctx.Done()
	reason := context.Cause(l.ctx)
	r.detach(l)
	stream.Close()
	running.Wait()
	sources.close()
	r.release(l)
	close(l.over)
	level := slog.LevelWarn
	if ctx.Err() != nil { // this node ended the link on purpose
		level = slog.LevelInfo
	}
	r.log.Log(context.WithoutCancel(ctx), level, "replication link ended", "reason", reason)
	return fmt.Errorf("replication link of %s: %w", r.opts.Guest, reason)
}

// install creates a link and makes it current. It first ends the previous link and waits for it,
// because the old workers must requeue their batches before the new workers start.
func (r *Replicator) install(ctx context.Context, stream Stream, peer Peer) (*link, error) {
	l := &link{
		r: r, stream: stream, peer: peer, over: make(chan struct{}), wake: make(chan struct{}, 1),
		idle: make(chan struct{}, workers), renew: make(chan struct{}, 1), established: make(chan struct{}), accepted: make(chan string, 1),
		requests: map[uint64]*hashCall{}, batches: map[*batch]struct{}{},
	}
	l.calm.L = &r.mu
	for {
		r.mu.Lock()
		old := r.newest
		if old == nil || old.isOver() {
			break
		}
		r.mu.Unlock()
		old.lose(errReplaced)
		<-old.over
	}
	defer r.mu.Unlock()
	if r.closed {
		return nil, fmt.Errorf("attach a replication link to %s: %w", r.opts.Guest, errClosed)
	}
	l.ctx, l.lose = context.WithCancelCause(ctx)
	match, err := r.know(peer)
	if err != nil {
		return nil, fmt.Errorf("attach a replication link to %s: %w", r.opts.Guest, err)
	}
	hello := &Hello{Guest: r.opts.Guest, Epoch: r.opts.Epoch, Replica: peer.Replica, Holds: peer.Holds, Generation: match.Generation}
	for _, d := range r.opts.Disks {
		hello.Disks = append(hello.Disks, DiskInfo{Name: d.Name, Size: d.Size})
	}
	l.heard = time.Now()
	l.began = l.heard
	l.push(frame{KindHello, hello})
	if r.work.left > 0 {
		l.beginHold(r.outdated && !r.doubt)
	}
	l.goal, l.full = r.work.left, r.work.left == r.total
	if r.work.hasWholeDisk() {
		l.reason = match.Reason
	}
	r.link, r.newest = l, l
	r.broadcast()
	return l, nil
}

func (l *link) isOver() bool {
	select {
	case <-l.over:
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

// failPending wakes all writes that wait for an ack on l. Their buffers are no longer in use:
// sendLoop has exited, and failPending waits for any inline send.
func (r *Replicator) release(l *link) {
	r.mu.Lock()
	for l.busy {
		l.calm.Wait()
	}
	var over []func(bool)
	for _, p := range l.pending {
		if call := p.end(false); call != nil {
			over = append(over, call)
		}
	}
	l.pending, l.queue = nil, nil
	r.mu.Unlock()
	for _, call := range over {
		call(false)
	}
}

// phase returns the link's replication phase. r.mu must be held.
func (l *link) phase() Phase {
	if l.ready && l.r.work.finished() && !l.distrusted {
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
func (l *link) await(since time.Time) *pending {
	l.lastID++
	p := &pending{id: l.lastID, since: since, done: make(chan struct{})}
	l.pending = append(l.pending, p)
	return p
}

// pushWrite queues a write, split into frames of at most maxData bytes; nil data writes zeroes. It
// returns the pending ack of the last frame. r.mu must be held.
func (l *link) put(disk int, off, length int64, data []byte, since time.Time) *pending {
	if data == nil {
		p := l.await(since)
		l.push(frame{KindZero, &Zero{Disk: uint32(disk), ID: p.id, Offset: off, Length: length}})
		return p
	}
	for len(data) > maxData {
		l.lastID++
		l.push(frame{KindWrite, &Write{Disk: uint32(disk), ID: l.lastID, Offset: off, Data: data[:maxData]}})
		data, off = data[maxData:], off+maxData
	}
	p := l.await(since)
	l.push(frame{KindWrite, &Write{Disk: uint32(disk), ID: p.id, Offset: off, Data: data}})
	return p
}

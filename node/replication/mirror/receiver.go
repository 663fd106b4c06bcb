package mirror

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/node/replication/ledger"
	"vmctl/node/replication/undo"
)

var (
	// errStopped means that the stream may no longer write, because Stop was called or a newer
	// stream replaced it.
	errStopped = errors.New("replica takes no more writes")
	// errStaleEpoch rejects an owner from an earlier epoch.
	errStaleEpoch = errors.New("owner's epoch is stale")
	// errDiskMismatch rejects an owner whose guest or disks do not match the replica.
	errDiskMismatch = errors.New("owner's disks do not match the replica's")
	// errIdentityMismatch rejects an owner that expects another replica identity.
	errIdentityMismatch = errors.New("replica identity differs from the one the owner expects")
	// errSilentOwner ends the stream of an owner whose host may be down.
	errSilentOwner = errors.New("owner is silent")
	// ErrLinkLost is returned by WaitForMarker when there is no stream that could deliver the marker.
	ErrLinkLost = errors.New("replication link is lost")
)

// ReceiverOptions configure a Receiver.
type ReceiverOptions struct {
	Guest              string
	Epoch              uint64                // lowest epoch accepted from an owner
	Disks              map[string]*undo.Disk // all disks of the guest by name; the caller closes them
	FlushInterval      time.Duration         // longest time that a write stays unflushed (default 1 s)
	StateFile          *ReplicaStateFile     // if nil, every owner does a full resync
	Ledger             *ledger.Ledger        // optional; requires StateFile
	MaxResyncUndoBytes int64                 // size limit of the undo logs of a resync, in bytes (default: 1/4 of the disks)
	// OwnerSilentSince, if set, returns when the owner's node last became unreachable, or the zero
	// Time if no such time is known.
	OwnerSilentSince func() time.Time
	// OwnerLastSeen, if set, returns when the owner's node was last heard on any connection.
	// Without it, only a network error ends the stream of a dead owner.
	OwnerLastSeen func() time.Time
	// OnResynced, if set, is called once, when the first resync completes. It is for a former
	// owner's disks, whose overwritten blocks must be durable in a log before each write (see
	// undo.DivergedBlockLogOptions). Until the call, writes are applied in batches that share a
	// sync of that log.
	OnResynced func() error
	// OnEvent, if set, receives events for the operator, with their event kind.
	OnEvent func(kind, text string)
}

// Receiver applies the replicated writes of one guest on the peer. It outlives streams: each Serve
// call replaces the previous one.
type Receiver struct {
	opts ReceiverOptions
	log  *slog.Logger

	// mu is held during each disk write, so that no write lands after Stop or a newer Serve has
	// taken the lock.
	mu        sync.Mutex
	streamID  uint64 // identifies the stream that may write
	stream    Stream // nil if there is none
	sessions  int    // admitted streams that have not yet ended and run markClean
	stopped   bool
	epoch     uint64 // highest epoch seen from an owner
	marked    bool
	mark      uint64        // newest rollback marker that is set on all disks
	changed   chan struct{} // closed and replaced when stream, sessions, stopped or mark changes
	syncs     syncState
	holding   bool   // undo logs preserve the disks' content from before a resync
	mustHold  bool   // the replica is eligible for failover with that content; see ResyncBegin.MustPreserve
	retaining bool   // OnResynced has yet to be called
	holdCount uint64 // number of resyncs that the owner has announced

	lastFrame atomic.Int64 // arrival time of the last frame, in Unix ns

	holdMu   sync.Mutex    // locked while the holding field changes; taken before mu
	syncTurn chan struct{} // holds a value during a sync, including its failure handling
}

// NewReceiver returns a Receiver that is idle until Serve is called.
func NewReceiver(opts ReceiverOptions, log *slog.Logger) *Receiver {
	setDefault(&opts.FlushInterval, time.Second)
	r := &Receiver{opts: opts, epoch: opts.Epoch, log: log.With("guest", opts.Guest), changed: make(chan struct{}), retaining: opts.OnResynced != nil}
	r.syncs, r.syncTurn = newSyncState(opts.Disks), make(chan struct{}, 1)
	if opts.Ledger != nil {
		r.observeDisks()
	}
	return r
}

// Stop rejects all further frames, including those already received. Once Stop returns, nothing
// writes to the disks, and the caller may roll them back. Serve returns shortly afterwards.
func (r *Receiver) Stop() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.stopped = true
	r.streamID++
	if r.stream != nil {
		r.stream.Close()
		r.stream = nil
	}
	r.broadcast()
}

// WaitForMarker waits until the rollback marker with this sequence number is set on all disks. It
// returns ErrLinkLost if there is no stream that could deliver the marker.
func (r *Receiver) WaitForMarker(ctx context.Context, sequence uint64) error {
	for {
		r.mu.Lock()
		changed, err := r.changed, error(nil)
		switch {
		case r.marked && r.mark >= sequence:
			r.mu.Unlock()
			return nil
		case r.stopped:
			err = errStopped
		case r.stream == nil:
			err = ErrLinkLost
		}
		r.mu.Unlock()
		if err == nil {
			select {
			case <-changed:
				continue
			case <-ctx.Done():
				err = ctx.Err()
			}
		}
		return fmt.Errorf("wait for marker %d of %s: %w", sequence, r.opts.Guest, err)
	}
}

// WaitForSessions waits until every stream has ended, and has marked the replica clean if it could.
func (r *Receiver) WaitForSessions(ctx context.Context) error {
	for {
		r.mu.Lock()
		sessions, changed := r.sessions, r.changed
		r.mu.Unlock()
		if sessions == 0 {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return fmt.Errorf("wait for the end of the replication of %s: %w", r.opts.Guest, ctx.Err())
		}
	}
}

// endSession is the last step of an admitted stream.
func (r *Receiver) endSession() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.sessions--
	r.broadcast()
}

// invalidateContent handles an error that leaves a disk's content unknown, by invalidating the
// ledger and renewing the identity.
func (r *Receiver) invalidateContent(err error) error {
	if errors.Is(err, undo.ErrClosed) {
		return err
	}
	if r.opts.Ledger != nil {
		err = errors.Join(err, r.opts.Ledger.Invalidate("the replica could not be flushed"))
	}
	return errors.Join(err, r.opts.StateFile.markWritesLost(time.Now()))
}

// markClean flushes the disks after a stream has ended and marks the replica clean, so that its
// identity survives a reboot. It does not mark the replica if another stream is about to write.
func (r *Receiver) markClean(token uint64) error {
	if err := r.syncForFailover(); err != nil {
		return err
	}
	return r.opts.StateFile.MarkClean(token, r.currentUntil(time.Now()))
}

// currentUntil returns the last time at which the replica is known to have matched the guest's
// disks: now, or the time when the owner fell silent. The time at which the stream failed would be
// wrong, because a failure is often detected only when the owner is reachable again. The guest runs
// without replication in between.
func (r *Receiver) currentUntil(now time.Time) time.Time {
	if r.opts.OwnerSilentSince == nil {
		return now
	}
	silent := r.opts.OwnerSilentSince()
	if silent.IsZero() {
		return now
	}
	if frame := time.Unix(0, r.lastFrame.Load()); frame.After(silent) {
		if frame.Sub(silent) > silenceTolerance {
			return now // the owner sent frames well after it was reported silent
		}
		silent = frame
	}
	if silent.Before(now) {
		return silent
	}
	return now
}

// silenceTolerance is the longest expected gap between the last heartbeat and the last frame of a
// failing owner.
const silenceTolerance = time.Second

// ownerSilenceTimeout is how long the owner may be silent before the peer ends the stream and
// marks the replica clean. The network would report the failure much later, and this host may lose
// power before then. After a reboot, only a clean replica keeps its identity.
const ownerSilenceTimeout = 5 * time.Second

// isOwnerSilent reports whether the owner has been silent for longer than ownerSilenceTimeout.
func (r *Receiver) isOwnerSilent(now time.Time) bool {
	return r.opts.OwnerLastSeen != nil && now.Sub(r.opts.OwnerLastSeen()) > ownerSilenceTimeout &&
		now.UnixNano()-r.lastFrame.Load() > int64(ownerSilenceTimeout)
}

// Close calls Stop, flushes the disks and marks the replica clean for the next open.
func (r *Receiver) Close() error {
	r.Stop()
	err := r.markClean(r.opts.StateFile.lastToken())
	r.opts.StateFile.close()
	return err
}

// broadcast wakes WaitForMarker and WaitForSessions. r.mu must be held.
func (r *Receiver) broadcast() {
	close(r.changed)
	r.changed = make(chan struct{})
}

// admit validates an owner's Hello and makes stream the only writer. It returns the disks in the
// owner's order, the stream ID to write with, and the token for ReplicaStateFile.MarkClean.
func (r *Receiver) admit(stream Stream, hello Hello) (_ []*undo.Disk, streamID, token uint64, err error) {
	if hello.Guest != r.opts.Guest || len(hello.Disks) != len(r.opts.Disks) {
		return nil, 0, 0, fmt.Errorf("owner has guest %q with %d disks, replica has %q with %d: %w",
			hello.Guest, len(hello.Disks), r.opts.Guest, len(r.opts.Disks), errDiskMismatch)
	}
	var disks []*undo.Disk
	seen := map[string]bool{}
	for _, d := range hello.Disks {
		disk := r.opts.Disks[d.Name]
		if disk == nil || seen[d.Name] || disk.Size() != d.Size {
			return nil, 0, 0, fmt.Errorf("disk %q of %d bytes: %w", d.Name, d.Size, errDiskMismatch)
		}
		seen[d.Name] = true
		disks = append(disks, disk)
	}
	r.holdMu.Lock()
	defer r.holdMu.Unlock()
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case r.stopped:
		return nil, 0, 0, errStopped
	case hello.Epoch < r.epoch:
		return nil, 0, 0, fmt.Errorf("owner has epoch %d, replica has %d: %w", hello.Epoch, r.epoch, errStaleEpoch)
	case len(hello.Replica) > 0 && !bytes.Equal(hello.Replica, r.opts.StateFile.ContentID()):
		return nil, 0, 0, errIdentityMismatch
	}
	if token, err = r.opts.StateFile.MarkDirty(); err != nil {
		return nil, 0, 0, err
	}
	if r.opts.Ledger != nil {
		if err := r.opts.Ledger.DropGenerationIfMismatched(hello.Generation); err != nil {
			return nil, 0, 0, err
		}
	}
	r.epoch, r.syncs.failure = hello.Epoch, nil
	r.streamID++
	if r.stream != nil {
		r.stream.Close()
	}
	r.stream = stream
	r.sessions++
	r.broadcast()
	return disks, r.streamID, token, nil
}

// endStream revokes a stream's permission to write, if it is still the current stream.
func (r *Receiver) endStream(streamID uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.streamID == streamID {
		r.streamID++
		r.stream = nil
		r.broadcast()
	}
}

// apply runs one change to the disks, or returns errStopped if the stream is no longer current.
func (r *Receiver) apply(streamID uint64, change func() error) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.streamID != streamID {
		return errStopped
	}
	return change()
}

// setMark sets a marker on all disks. r.mu must be held.
func (r *Receiver) setMark(sequence uint64) error {
	for name, disk := range r.opts.Disks {
		if err := disk.SetRollbackMarker(sequence); err != nil {
			return fmt.Errorf("disk %s: %w", name, err)
		}
	}
	r.mark, r.marked, r.syncs.atMarker = sequence, true, r.syncs.written
	r.broadcast()
	return nil
}

// markApplied records that all frames up to id were applied. The receiving goroutine calls it. If
// no more input is buffered, it sends the ack itself, which is faster than waking ackLoop.
func (s *session) markApplied(id uint64) error {
	s.applied.Store(id)
	if buffered, ok := s.stream.(interface{ Buffered() int }); ok && buffered.Buffered() == 0 {
		return s.sendAck(false)
	}
	s.wakeAckLoop()
	return nil
}

func (s *session) wakeAckLoop() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// sendAck acknowledges the applied frames. It sends nothing if they are already acknowledged,
// unless force is set.
func (s *session) sendAck(force bool) error {
	s.ackMu.Lock()
	defer s.ackMu.Unlock()
	synced := s.synced.Load() // before applied, which it must not exceed
	id := s.applied.Load()
	if id <= s.lastAcked && !force {
		return nil
	}
	if err := s.stream.Send(KindAck, &Ack{ID: id, Synced: synced}); err != nil {
		return fmt.Errorf("send an acknowledgement to the owner: %w", err)
	}
	s.lastAcked = id
	return nil
}

// keepaliveInterval is how often the last ack is repeated during a slow sync, so that the owner
// does not consider the peer dead.
const keepaliveInterval = 200 * time.Millisecond

// ackLoop sends acks to the owner. Frames that are applied during a send share the next ack. While
// frames wait for a disk sync, ackLoop repeats the last ack as a keepalive. The keepalive makes the
// owner wait for up to Options.MaxWriteStall, instead of giving up after the shorter Options.AckTimeout.
func (s *session) ackLoop(ctx context.Context) error {
	repeat := time.NewTicker(keepaliveInterval)
	defer repeat.Stop()
	for {
		again := false
		select {
		case <-s.wake:
		case <-repeat.C:
			again = s.syncing.Load() > 0
		case <-ctx.Done():
			return nil
		}
		if err := s.sendAck(again); err != nil {
			return err
		}
	}
}

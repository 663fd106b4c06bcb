package mirror

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/node/replication/ledger"
	"vmctl/vm/nbd"
)

var (
	// ErrNotInSync means that an operation needs an in-sync replica. Retry after the InSync
	// callback.
	ErrNotInSync = errors.New("replica is not in sync")
	// errClosed means that Serve has returned or is shutting down.
	errClosed = errors.New("replicator is closed")
	// errReplaced ends a link when a newer one is attached.
	errReplaced = errors.New("link was replaced by a newer one")
	// ErrPeerTimeout ends a link whose peer does not reply in time.
	ErrPeerTimeout = errors.New("the partner does not answer")
	// errPeer ends a link when the peer reports a failure or rejects the stream.
	errPeer = errors.New("the partner reports a failure")
	// errFullResync refuses a link to a replica that is eligible for failover, although it may lack any write.
	errFullResync = errors.New("the replica needs a full resync")
	// errOptions means that the Options are invalid.
	errOptions = errors.New("bad replicator options")
)

// LiveDiskReader reads the live disk, normally through an nbd.Client on QEMU's export. It must
// support concurrent reads.
type LiveDiskReader interface {
	io.ReaderAt
	io.Closer
}

// Disk describes one replicated disk of the guest.
type Disk struct {
	Name   string // NBD export name, and the disk's name on the peer
	Size   int64  // in bytes
	Socket string // Unix socket that QEMU's mirror connects to; may be shared
	// RequestLog, if set, is the NBD export name for QEMU's log of the disk's flushes and discards. While QEMU
	// is not connected to it, each write waits for the peer's drive.
	RequestLog string
	// DropsFUA is set if QEMU passes the guest's FUA writes on as ordinary ones. Each write then counts as a flush too.
	DropsFUA bool
	// SyncFlash is set for a flash, and makes its image on this host durable. Each commit then counts as a flush; see package flash.
	SyncFlash func() error
	// OpenLiveDisk opens the live disk for comparison. It is called once per link, and again after a
	// failed read.
	OpenLiveDisk func(ctx context.Context) (LiveDiskReader, error)
}

// Options configure a Replicator. A zero duration selects the default in parentheses.
type Options struct {
	Guest string
	Epoch uint64
	Disks []Disk

	ResyncBitmapFile ResyncBitmapFileOptions // preserves the resync bitmap across agent restarts
	// Ledger, if set, preserves the out-of-sync map across restarts of QEMU and of both hosts.
	Ledger *ledger.Ledger
	// OnWrite, if set, is called for each guest write before the write is acknowledged.
	OnWrite func(disk int, off, length int64)
	// BeforeFlush, if set, is called for every flush that QEMU reports, even one with nothing new, and for every write
	// that stands in for a flush. The request completes only after the call has returned.
	BeforeFlush func()
	// OnFlush, if set, is called when a guest's flush begins to wait for the peer. QEMU flushes its own
	// disk only afterwards, so this is the time to start writing that back. It must not block.
	OnFlush func()
	// MayDeferFlush, if set, reports whether a guest's flush may complete before the peer's drive has the writes,
	// because the guest is promised only its last checkpoint. The peer then still keeps their order.
	MayDeferFlush func() bool
	// HasCheckpoints, if set, reports whether the guest is paused for checkpoints, also those of a migration.
	HasCheckpoints func() bool
	// Discard, if set, frees a range of the guest's own disk that the guest is discarding. It must pass each
	// part that it changes to before first, and stop if that fails.
	Discard func(disk int, off, length int64, before func(off, length int64) error) error
	// CheckMirrors, if set, returns nil if QEMU's mirror jobs have forwarded every guest write.
	CheckMirrors func(ctx context.Context) error

	AckTimeout          time.Duration // how long the peer may stay silent while guest writes wait (default 1 s)
	MaxWriteStall       time.Duration // how long a write may wait for a responsive peer that makes no progress (default 5 s)
	MarkOutdatedTimeout time.Duration // timeout for one MarkReplicaOutdated call (default 3 s)

	// CheckSource fails if what has been read from the live disks cannot be trusted. It is called before a difference
	// is held against the replica, and may be nil.
	CheckSource func(context.Context) error

	// Outdated is set if, at startup, the replica is durably outdated or does not exist.
	Outdated bool
	// IsGuestHeld is set if the guest does not run until a link is up. No earlier write then waits for a flush.
	IsGuestHeld bool
	// MarkReplicaOutdated durably marks the replica outdated. After it returns nil, the replica is never
	// promoted automatically. It is retried until it succeeds or a link is up again.
	MarkReplicaOutdated func(ctx context.Context) error
	// MarkReplicaInSync durably makes the replica eligible for failover again. The phase becomes MarkReplicaInSync once
	// it returns nil. ctx is canceled when the link is lost, and the next MarkReplicaOutdated waits for MarkReplicaInSync
	// to return.
	MarkReplicaInSync func(ctx context.Context) error
	// RateLimit, if set, returns the resync rate limit in compared bytes per second, or 0 for no
	// limit. It is called for every batch.
	RateLimit func() int64
	// OnChange, if set, receives the state after every change, and four times a second during a
	// resync. It must not block.
	OnChange func(State)
}

// ReplicaSyncPhase is the replication state of the replica.
type ReplicaSyncPhase string

// The replication phases.
const (
	Detached ReplicaSyncPhase = "detached" // no link
	Resync   ReplicaSyncPhase = "resync"   // a resync is running; guest writes are forwarded meanwhile
	InSync   ReplicaSyncPhase = "insync"   // the peer has every acknowledged write
)

// State is a snapshot of a Replicator's status.
type State struct {
	Phase                ReplicaSyncPhase
	Outdated             bool      // the replica is durably outdated, so writes do not wait for a link
	Compared             int64     // bytes that the current resync has compared
	Total                int64     // bytes that the resync covers; without a link, the size of all disks
	Full                 bool      // the resync covers everything, not only the dirty chunks
	Sent                 int64     // bytes that differed in the current resync
	SkippedHoleBytes     int64     // bytes of Compared that were skipped as holes on both hosts
	FullResyncReason     string    // why a full resync is needed
	Dirty                int64     // bytes that may differ, rounded up to chunks
	UnacknowledgedWrites int       // guest writes that are not acknowledged yet
	ResyncStartedAt      time.Time // start of the current resync
}

// ResyncTimeLeft estimates the time left in the resync from its average rate. It returns 0 if there
// is no estimate.
func (s State) ResyncTimeLeft(now time.Time) time.Duration {
	rate := s.ResyncRate(now)
	if rate == 0 {
		return 0
	}
	return time.Duration(float64(s.Total-s.Compared) / rate * float64(time.Second))
}

// ResyncRate returns the average resync rate in bytes per second, excluding holes, or 0 if it is
// unknown.
func (s State) ResyncRate(now time.Time) float64 {
	if s.Phase != Resync || s.Compared <= s.SkippedHoleBytes || s.Compared >= s.Total || !now.After(s.ResyncStartedAt) {
		return 0
	}
	return float64(s.Compared-s.SkippedHoleBytes) / now.Sub(s.ResyncStartedAt).Seconds()
}

// ResyncProgress returns the fraction of the data that the resync has compared, from 0 to 1.
func (s State) ResyncProgress() float64 {
	if s.Total <= s.SkippedHoleBytes {
		return 1
	}
	return max(0, float64(s.Compared-s.SkippedHoleBytes)/float64(s.Total-s.SkippedHoleBytes))
}

// Replicator replicates the disks of one guest from the owner to the peer.
type Replicator struct {
	opts  Options
	log   *slog.Logger
	total int64
	wake  chan struct{} // wakes callbackLoop
	// forwardDelay is the longest time that QEMU is expected to take to forward a write that is
	// already visible on the live disk.
	forwardDelay time.Duration
	completions  completionGate
	server       atomic.Pointer[nbd.Server] // of the first disk; the others normally share its socket

	mu                sync.Mutex
	link              *link // nil while detached
	newest            *link // the latest link, which may still be shutting down
	outdated          bool
	closed            bool
	changed           chan struct{} // closed and replaced when a field above changes
	bitmap            resyncBitmap  // chunks that may differ from the replica
	replica           []byte        // identity of the replica that bitmap applies to; nil if unknown
	maybeInconsistent bool          // the replica may have content that the guest's disks never had
	loaded            bool          // bitmap was loaded from the file of a previous agent
	expected          []bool        // per disk: its mirror job is about to connect, which needs no full resync
	mirrored          bool          // QEMU's mirror jobs are running, so bitmap has every write that the replica lacks
	stalled           stalledWrites
	linkDueAt         time.Time // see ExpectLink
	isPeerGivenUp     bool      // see GiveUpPeer
	mustDegrade       bool      // see Degrade
	waiting           int
	forwarded         uint64 // counts the guest's writes, starting at 1 for those of a previous agent
	flushed           uint64 // the value of forwarded that the last flush covers
	requestLogs       []int  // per disk: the number of QEMU's connections to its request log
	resyncHolds       int    // discards in progress and switchovers, during which no resync batch starts
}

// stalledWrites counts the guest writes that are waiting without a link.
type stalledWrites struct {
	count int
	since time.Time // when the oldest waiting write arrived from QEMU
}

// New returns a Replicator that is idle until Serve is called.
func New(opts Options, log *slog.Logger) (*Replicator, error) {
	setDefault(&opts.AckTimeout, time.Second)
	setDefault(&opts.MaxWriteStall, 5*opts.AckTimeout)
	setDefault(&opts.MarkOutdatedTimeout, 3*time.Second)
	if opts.MarkReplicaOutdated == nil || opts.MarkReplicaInSync == nil || len(opts.Disks) == 0 {
		return nil, fmt.Errorf("replicator of %s: Degrade, InSync and at least one disk are required: %w", opts.Guest, errOptions)
	}
	r := &Replicator{
		opts: opts, log: log.With("guest", opts.Guest), outdated: opts.Outdated, forwardDelay: time.Second,
		wake: make(chan struct{}, 1), changed: make(chan struct{}), forwarded: 1, requestLogs: make([]int, len(opts.Disks)),
	}
	if opts.IsGuestHeld {
		r.flushed = r.forwarded
	}
	names := map[string]bool{}
	for _, d := range opts.Disks {
		if d.Name == "" || names[d.Name] || d.Size <= 0 || d.OpenLiveDisk == nil {
			return nil, fmt.Errorf("replicator of %s: disk %q is a duplicate or has no name, size or source: %w", opts.Guest, d.Name, errOptions)
		}
		names[d.Name] = true
		r.total += d.Size
	}
	return r, r.initBitmap()
}

// initBitmap loads the resync bitmap from the file that a previous agent left, or else from the
// ledger. Without either, it marks everything dirty.
func (r *Replicator) initBitmap() error {
	r.bitmap, r.expected = newResyncBitmap(r.opts.Disks), make([]bool, len(r.opts.Disks))
	file, known, replica, err := openDirtyMap(r.opts.ResyncBitmapFile, r.opts.Guest, r.opts.Epoch, r.opts.Disks)
	if err != nil {
		return fmt.Errorf("replicator of %s: %w", r.opts.Guest, err)
	}
	switch {
	case known != nil:
	case r.opts.Ledger == nil:
		_ = r.bitmap.addAll() // the new file is already all dirty
		r.bitmap.file = file
		return nil
	default:
		_, _ = r.addDirty(r.bindLedger())
		r.bitmap.file = file
		return file.suspend()
	}
	r.loaded, r.replica = true, replica
	for i, words := range known {
		_, _ = r.bitmap.or(i, 0, len(words), func(word int) uint64 { return words[word] })
		r.expected[i] = true
	}
	r.bitmap.file = file
	if r.opts.Ledger != nil {
		r.bindLedger()
		r.opts.Ledger.SetOutOfSync(r.outOfSync())
	}
	r.log.Info("loaded the dirty map of the previous agent", "bytes", r.bitmap.dirtyBytes)
	return nil
}

// matchReplica adds the chunks that may differ from the peer's replica to the resync bitmap. r.mu
// must be held.
//   - If the replica has the identity that the bitmap applies to, it adds none.
//   - If both ledgers share a generation, it adds the differences that they record.
//   - Otherwise it adds all chunks.
func (r *Replicator) matchReplica(peer ReplicaInfo) (match ledger.ReplicaComparison, err error) {
	same := len(peer.Replica) > 0 && bytes.Equal(peer.Replica, r.replica)
	if r.opts.Ledger != nil {
		r.opts.Ledger.SetOutOfSync(r.outOfSync())
		if _, err := r.addDirty(r.bindLedger()); err != nil { // if the ledger has dropped a disk's metadata, that whole disk becomes dirty
			return match, err
		}
		if match, err = r.opts.Ledger.CompareWithReplica(peer.Ledger, same); err != nil {
			return match, err
		}
	}
	if _, err := r.addDirty(match.ChunksToResync); err != nil || same {
		return match, err
	}
	if r.replica = nil; match.Generation == "" {
		if err := r.bitmap.addAll(); err != nil {
			return match, err
		}
	}
	r.replica = peer.Replica
	return match, r.bitmap.file.setReplica(peer.Replica)
}

func (r *Replicator) rateLimit() int64 {
	if r.opts.RateLimit == nil {
		return 0
	}
	return r.opts.RateLimit()
}

func setDefault(d *time.Duration, value time.Duration) {
	if *d <= 0 {
		*d = value
	}
}

// State returns the current status.
func (r *Replicator) State() State {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.state()
}

func (r *Replicator) state() State {
	s := State{Phase: Detached, Outdated: r.outdated, Total: r.total, Dirty: r.bitmap.dirtyBytes, UnacknowledgedWrites: r.waiting}
	if l := r.link; l != nil {
		s.Phase = l.phase()
		s.Compared, s.Total, s.Full, s.Sent, s.ResyncStartedAt = l.resyncBytes-r.bitmap.dirtyBytes, l.resyncBytes, l.full, l.sent, l.began
		s.SkippedHoleBytes, s.FullResyncReason = l.skipped, l.reason
	}
	return s
}

// QueueRollbackMarker queues a rollback marker with this sequence number after every write
// acknowledged so far. The peer can later roll all disks back to the marker. Call it while the
// guest is paused and its I/O is drained. It does not wait for the peer, and returns ErrNotInSync
// if the replica is not in sync.
func (r *Replicator) QueueRollbackMarker(_ context.Context, sequence uint64) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	l := r.link
	if l == nil || l.phase() != InSync {
		return fmt.Errorf("mark %d: %s: %w", sequence, r.state().Phase, ErrNotInSync)
	}
	p := l.expectAck(time.Now())
	l.push(frame{KindRollbackMarker, &RollbackMarker{ID: p.id, Sequence: sequence}})
	return nil
}

// RequestFullResync starts a full resync over the current or next link, after which Options.MarkReplicaInSync
// is called again. Call it before a QEMU mirror job is recreated, or when a job is not trusted. If
// guest writes may have bypassed the job, mark the replica outdated first.
//
// An error means that the need for a resync was not stored, so a restarted agent could still trust
// the replica.
func (r *Replicator) RequestFullResync() error {
	r.mu.Lock()
	r.loaded = false
	clear(r.expected)
	const reason = "writes may have bypassed a disk mirror"
	err := errors.Join(r.bitmap.addAll(), r.dropGeneration(reason))
	// A replica that was ever connected may have received the writes of only some disks.
	r.maybeInconsistent = r.maybeInconsistent || r.newest != nil
	if l := r.link; l != nil {
		l.beginHold(ResyncBegin{})
		l.ready, l.sent, l.sentRanges, l.began = false, 0, nil, time.Now()
		l.resyncBytes, l.full, l.skipped, l.reason = r.bitmap.dirtyBytes, true, 0, reason
		l.round++
		l.requeues++
		l.wakeWorkers()
	}
	r.mu.Unlock()
	r.wakeCallbackLoop()
	return err
}

// broadcast wakes the goroutines that wait for a change of link, outdated or closed. r.mu must be
// held.
func (r *Replicator) broadcast() {
	close(r.changed)
	r.changed = make(chan struct{})
	r.wakeCallbackLoop()
}

func (r *Replicator) wakeCallbackLoop() {
	select {
	case r.wake <- struct{}{}:
	default:
	}
}

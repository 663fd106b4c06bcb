package replica

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"vmctl/ha/wire"
	"vmctl/vm/memory"
)

// defaultAckTimeout limits both the time without a chunk being sent and the wait for the
// acknowledgement.
const defaultAckTimeout = 30 * time.Second

// SequenceSource issues the sequence numbers of checkpoints.
type SequenceSource interface {
	// Next returns a number greater than above. It never returns the same number twice.
	Next(above uint64) (uint64, error)
}

// SenderConfig configures a Sender.
type SenderConfig struct {
	Epoch            uint64
	SpecHash         []byte                       // hash of the spec that the guest runs with
	RAMCopier        *memory.IncrementalRAMCopier // the caller fills its buffer, and the Sender drains it
	Sequencer        SequenceSource
	BandwidthArbiter *BandwidthArbiter // shared by this node's senders; may be nil
	Rate             func() int64      // current rate limit in bytes per second; nil or 0 for no limit
	AckTimeout       time.Duration     // 0 means defaultAckTimeout
	Log              *slog.Logger      // nil disables logging

	compressAlways bool // for tests; compress even if it is slower
}

// Sender sends the checkpoints of one guest in one epoch. A single goroutine owns it. A Sender
// outlives its streams: after ErrLinkLost, call Attach with a new stream.
//
// A failed checkpoint loses no pages. The Sender remembers which pages it has sent until it learns
// the outcome, from the peer's reply or from the handshake of the next stream. If the checkpoint
// was not committed, the next checkpoint includes those pages again, with their current content.
type Sender struct {
	cfg         SenderConfig
	stream      Stream
	unconfirmed *memory.PageSet // pages sent but not confirmed
	pending     beginMessage    // header of the checkpoint that has the unconfirmed pages; Sequence is 0 if there is none
	base        uint64          // last sequence known to be committed
	root        uint64          // sequence of the last checkpoint that carried all RAM; 0 if the next one must
	// lastSequence is the last sequence number issued. It is atomic because a snapshot may request
	// a number while another goroutine invalidates the checkpoints.
	lastSequence        atomic.Uint64
	peerHighest         uint64        // highest sequence that the peer has seen
	peerSpace           int64         // bytes that the peer has for a full image; 0 if unknown
	sentConnections     []byte        // see connectionsToSend
	compressedState     []byte        // buffer of compressState
	peerHasImage        bool          // the peer keeps its current image while a new full image arrives
	fullImageSize       int64         // size of the next full image, once it is known to fit on the peer
	wantFull            bool          // an incremental checkpoint was refused or grew too large, so all RAM must be sent
	precopyTransfer     *transfer     // pre-copy transfer for the next checkpoint; nil if there is none
	peerHasStalePrecopy bool          // the peer still holds abandoned pre-copy data
	idleTimer           *time.Timer   // progress timeout of the current transfer
	peerDriveWait       time.Duration // from the last acknowledgement
	compression         compressionTuner
	limiter             rateLimiter
	progress            progress
}

// OutgoingCheckpoint describes a checkpoint to send. Its RAM pages are in the Copier's buffer or
// have already been sent as pre-copy data.
type OutgoingCheckpoint struct {
	Sequence    uint64 // from NextSequence
	DeviceState []byte
	RunState    string // QEMU's run state before the pause
	Time        int64  // wall-clock time of the pause, in Unix nanoseconds
	// Connections lists the guest's open network connections. The caller must not modify it later.
	Connections []byte
	// Output holds buffered network frames, which the peer sends if it resumes this checkpoint.
	Output []byte
	// Outdated means that the replica is durably outdated until this checkpoint is committed.
	Outdated bool
	// OutputAwaitsCommit means that buffered output is waiting for the peer to commit this checkpoint.
	OutputAwaitsCommit bool
	// OutputBuffered means that the guest's network output after this checkpoint is buffered.
	// ClockLag is the time that the guest's clock has lost in earlier pauses.
	OutputBuffered bool
	ClockLag       time.Duration
	// IsMigrationRound means that the checkpoint only carries memory for a migration, and that a failover must not resume it.
	IsMigrationRound bool
	// BeforeCommit, if not nil, is called just before the checkpoint's last frame. An error
	// prevents the commit and closes the stream.
	BeforeCommit func() error
	// IgnoreRateLimit means that the guest stays paused until the checkpoint has arrived, so the rate limit
	// does not apply.
	IgnoreRateLimit bool
}

// SendStats describes the cost of sending a checkpoint.
type SendStats struct {
	memory.EncodeSummary
	Waits            SendWaits
	Full             bool
	DeviceStateBytes int           // size of the device state as sent
	Duration         time.Duration // from the first frame to the acknowledgement
	PrecopyTime      time.Duration // part of Duration before the pause
	WriteTime        time.Duration // part of Duration until the last frame was written
	RateLimitWait    time.Duration // part of Duration spent in the rate limiter
	Rate             int64         // throughput in page bytes per second; 0 if unknown
}

// NewSender returns a sender whose first checkpoint is a full image.
func NewSender(cfg SenderConfig) (*Sender, error) {
	if cfg.AckTimeout <= 0 {
		cfg.AckTimeout = defaultAckTimeout
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	return &Sender{cfg: cfg, unconfirmed: memory.NewPageSet(cfg.RAMCopier.Image().PageCount()), limiter: rateLimiter{rate: cfg.Rate}}, nil
}

// Attach switches the Sender to a new stream and reads the replica's state.
func (s *Sender) Attach(ctx context.Context, stream Stream) (ReceiverHandshake, error) {
	s.detach()
	s.stream = stream
	greeting, cancel := context.WithTimeout(ctx, s.cfg.AckTimeout)
	defer cancel()
	var ready ReceiverHandshake
	if err := s.withStream(greeting, func() error {
		kind, body, err := stream.Receive()
		if err != nil {
			return err
		}
		if kind != KindReady {
			return fmt.Errorf("kind %d instead of the replica's state: %w", kind, errProtocol)
		}
		return wire.Decode(body, &ready)
	}); err != nil {
		return ReceiverHandshake{}, fmt.Errorf("attach to the replica: %w", err)
	}
	if ready.Floor > s.cfg.Epoch || ready.Epoch > s.cfg.Epoch {
		s.detach()
		return ready, fmt.Errorf("attach to the replica: the replica is at epoch %d and this node at %d: %w",
			max(ready.Floor, ready.Epoch), s.cfg.Epoch, errStaleEpoch)
	}
	s.reconcile(ready)
	s.peerSpace, s.peerHasImage = ready.SpaceForImage, ready.HasRAM
	s.fullImageSize, s.sentConnections = 0, nil
	fits := ready.Epoch == s.cfg.Epoch && ready.HasRAM && ready.RAMSize == s.cfg.RAMCopier.Image().Size() && bytes.Equal(ready.Spec, s.cfg.SpecHash)
	if s.root == 0 && fits && !s.wantFull {
		s.resetToFull()
		return ready, s.adopt(ctx, ready)
	}
	return ready, nil
}

// reconcile determines whether the last checkpoint was committed and whether the replica still
// holds the RAM that the next incremental checkpoint builds on.
func (s *Sender) reconcile(ready ReceiverHandshake) {
	same := ready.Epoch == s.cfg.Epoch && ready.HasRAM
	if ready.Newest == s.cfg.Epoch {
		s.peerHighest = max(s.peerHighest, ready.Highest)
	}
	arrived := s.pending.Sequence != 0 && same && ready.Sequence == s.pending.Sequence && ready.Root == s.pending.Root
	s.resolvePending(arrived)
	if s.root != 0 && !(same && ready.Root == s.root && ready.Sequence >= s.base) {
		s.cfg.Log.Info("the replica does not have the base of the next delta; sending a full image", "root", s.root, "base", s.base,
			"replica_root", ready.Root, "replica_sequence", ready.Sequence, "replica_memory", ready.HasRAM)
		s.resetToFull()
	}
}

// resolvePending records whether the pending checkpoint was committed. If it was not, its pages are
// sent again.
func (s *Sender) resolvePending(committed bool) {
	switch {
	case committed:
		s.base, s.root, s.fullImageSize, s.wantFull, s.peerHasImage = s.pending.Sequence, s.pending.Root, 0, false, true
	case s.root != 0:
		s.cfg.RAMCopier.MarkForRecopy(s.unconfirmed)
	case s.unconfirmed.Len() > 0:
		s.resetToFull()
	}
	s.unconfirmed.Reset()
	s.pending = beginMessage{}
}

// resetToFull makes the next checkpoint a full image. The next pre-copy transfer replaces any open
// transfer.
func (s *Sender) resetToFull() {
	s.cfg.RAMCopier.ResetToEmptyDestination()
	s.unconfirmed.Reset()
	s.peerHasStalePrecopy = s.peerHasStalePrecopy || s.precopyTransfer != nil
	s.pending, s.precopyTransfer, s.root, s.fullImageSize = beginMessage{}, nil, 0, 0
}

// NextSequence issues the sequence number of the next checkpoint. A number is never issued twice.
// NextSequence may write to disk, so call it before pausing the guest.
func (s *Sender) NextSequence() (uint64, error) {
	n, err := s.cfg.Sequencer.Next(max(s.lastSequence.Load(), s.peerHighest))
	if err != nil {
		return 0, err
	}
	s.lastSequence.Store(n)
	return n, nil
}

func (s *Sender) detach() {
	s.precopyTransfer, s.peerHasStalePrecopy = nil, false
	if s.stream != nil {
		_ = s.stream.Close()
		s.stream = nil
	}
}

// Close closes the stream and frees the buffer until the next Attach. The caller still owns
// SenderConfig.RAMCopier.
func (s *Sender) Close() error {
	s.detach()
	buffer := s.cfg.RAMCopier.Buffer()
	s.cfg.RAMCopier.MarkForRecopy(buffer.Pages())
	buffer.Reset()
	buffer.FreeUnused(0)
	buffer.DropSentCache()
	return nil
}

// SendProgress is the progress of the current checkpoint, or of the last checkpoint if none is being
// sent.
type SendProgress struct {
	Bytes      uint64 // total sent by all checkpoints
	Pages      uint64 // pages of this checkpoint sent so far
	TotalPages uint64
}

// progress holds the counters of bytes and pages sent. The sender writes them, and any goroutine
// may read them.
type progress struct{ bytes, pages, total atomic.Uint64 }

func (p *progress) begin(pages uint64) {
	p.pages.Store(0)
	p.total.Store(pages)
}

// Progress returns the progress of the checkpoint that is being sent.
func (s *Sender) Progress() SendProgress {
	total := s.progress.total.Load()
	return SendProgress{Bytes: s.progress.bytes.Load(), Pages: min(s.progress.pages.Load(), total), TotalPages: total}
}

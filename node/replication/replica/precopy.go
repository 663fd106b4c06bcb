package replica

import (
	"context"
	"fmt"
	"time"

	"vmctl/vm/memory"
)

// Pre-copy data ("draft" in the protocol) consists of pages of the running guest, sent whenever the
// owner's buffer fills up. The pages are not from a single point in time, so they are never
// committed alone. The next checkpoint on the same stream continues in the same staging file, and
// its counts and checksum cover the chunks of both. If a page is sent twice, the last copy wins.

// CheckPeerHasSpaceForRAM checks that the peer has enough memory for a full image, before the first
// page is copied. replicaOutdated tells whether the replica is durably outdated, in which case the
// peer may discard its current image to make space.
func (s *Sender) CheckPeerHasSpaceForRAM(ctx context.Context, replicaOutdated bool) (err error) {
	if s.root != 0 || s.precopyTransfer != nil || s.fullImageSize != 0 || s.stream == nil {
		return nil
	}
	image := s.cfg.RAMCopier.Image()
	size, err := image.AllocatedBytes()
	// The exact size costs a pass over guest memory, so it is computed only if the peer has little
	// memory.
	if err == nil && s.peerSpace > 0 && (size > s.peerSpace || s.peerHasImage && 2*size > s.peerSpace) {
		size, err = image.NonZeroBytes(ctx)
	}
	if err != nil {
		return err
	}
	if s.peerSpace == 0 || size <= s.peerSpace {
		s.fullImageSize = size
		return nil
	}
	s.wantFull = false // a full image does not fit, but a delta may once the guest dirties less memory
	if s.peerHasStalePrecopy {
		return fmt.Errorf("%w: a delta has outgrown the guest's memory, and the partner has %d of the %d MiB for a full image",
			errNoMemory, s.peerSpace>>20, size>>20)
	}
	sequence, err := s.NextSequence()
	if err != nil {
		return err
	}
	ctx, end := s.withIdleTimeout(ctx)
	defer end()
	b := s.header(sequence, replicaOutdated)
	b.MaxImageSize = size
	return s.withStream(ctx, func() error { return s.offerEmptyImage(b) })
}

// IsNextCheckpointFull reports whether the next checkpoint is a full image.
func (s *Sender) IsNextCheckpointFull() bool { return s.root == 0 }

// CanSendPreCopy reports whether there is a stream for pre-copy data.
func (s *Sender) CanSendPreCopy() bool { return s.stream != nil }

// DropRepeatedPreCopy starts a delta afresh if at least half of its pre-copy data is superseded. Call it when
// pre-copy has not converged. The data of such attempts would otherwise pile up on the peer until it exceeds the
// guest's RAM, and then all memory would be sent.
func (s *Sender) DropRepeatedPreCopy() {
	flow := s.precopyTransfer
	if s.root == 0 || flow == nil || flow.Pages+flow.Patched < 2*s.unconfirmed.Len() {
		return
	}

	s.cfg.RAMCopier.MarkForRecopy(s.unconfirmed)
	s.unconfirmed.Reset()
	s.precopyTransfer = nil
	s.peerHasStalePrecopy = true
}

// precopyExceedsRAM reports whether flushing the buffer would make the pre-copy data larger than
// guest memory.
func (s *Sender) precopyExceedsRAM() bool {
	if s.precopyTransfer == nil {
		return false
	}
	sent := int64(s.precopyTransfer.Pages+s.precopyTransfer.Patched) * memory.PageSize
	return sent+s.cfg.RAMCopier.Buffer().UsedBytes() > s.cfg.RAMCopier.Image().Size()
}

// SendPreCopy sends the buffered pages as pre-copy data for the next checkpoint.
// checkpoint.Sequence must be 0 while the guest runs, and the checkpoint's sequence number during a
// pause. After an error the stream is closed.
func (s *Sender) SendPreCopy(ctx context.Context, checkpoint OutgoingCheckpoint) error {
	return s.sendPreCopy(ctx, checkpoint, func(ctx context.Context, flow *transfer) error {
		return s.sendPages(ctx, flow, s.cfg.RAMCopier.Buffer())
	})
}

// SendPreCopyAndRefill is like SendPreCopy, but meanwhile reads the next maxBytes of pending pages into the buffer.
func (s *Sender) SendPreCopyAndRefill(ctx context.Context, checkpoint OutgoingCheckpoint, maxBytes int64) (read memory.CopyStats, err error) {
	err = s.sendPreCopy(ctx, checkpoint, func(ctx context.Context, flow *transfer) (err error) {
		read, err = s.cfg.RAMCopier.DrainAndRefill(ctx, maxBytes, func(full *memory.DirtyPageBuffer) error {
			return s.sendPages(ctx, flow, full)
		})
		return err
	})

	return read, err
}

func (s *Sender) sendPreCopy(ctx context.Context, checkpoint OutgoingCheckpoint, sendPages func(context.Context, *transfer) error) (err error) {
	if !s.CanSendPreCopy() {
		return fmt.Errorf("send pre-copy pages: no stream accepts them: %w", ErrLinkLost)
	}
	if s.root != 0 && s.precopyExceedsRAM() { // the delta has outgrown the guest's RAM, so a full image needs less of the peer's memory
		s.wantFull = true
		s.resetToFull()
		return nil
	}
	if s.precopyTransfer == nil && checkpoint.Sequence == 0 {
		if checkpoint.Sequence, err = s.NextSequence(); err != nil {
			return err
		}
	}
	ctx, end := s.withIdleTimeout(ctx)
	defer end()
	s.cfg.BandwidthArbiter.begin(true)
	defer s.cfg.BandwidthArbiter.end(true)
	began := time.Now()
	err = s.withStream(ctx, func() error {
		if s.precopyTransfer == nil {
			s.precopyTransfer = newTransfer(s.header(checkpoint.Sequence, checkpoint.Outdated))
			s.precopyTransfer.begin.IsPrecopy, s.peerHasStalePrecopy = true, false
			s.progress.begin(max(uint64(s.fullImageSize)/memory.PageSize, s.cfg.RAMCopier.Buffer().Pages().Len()+s.cfg.RAMCopier.PendingPages()))
			if err := s.sendBegin(s.precopyTransfer.begin); err != nil {
				return err
			}
		}
		flow := s.precopyTransfer
		s.excludeIdleTime(flow)
		flow.bulk, flow.urgent = true, checkpoint.IgnoreRateLimit
		defer func() {
			flow.took, flow.waited, flow.idleSince = flow.took+time.Since(began), flow.waited+s.limiter.waited, time.Now()
		}()
		return sendPages(ctx, flow)
	})
	if err != nil {
		return fmt.Errorf("send pre-copy pages: %w", err)
	}
	return nil
}

// excludeIdleTime excludes the idle time between two batches of pre-copy data from the measured
// link speed.
func (s *Sender) excludeIdleTime(flow *transfer) {
	if !flow.idleSince.IsZero() {
		s.compression.excludeIdle(time.Since(flow.idleSince))
	}
}

// abandonPrecopy discards the pre-copy data of an open transfer, if there is any.
func (in *receiver) abandonPrecopy() error {
	if !in.inPrecopy() {
		return nil
	}
	in.open, in.refusal = false, nil
	return in.discardStaged()
}

// continueFromPrecopy makes the received pre-copy data the start of checkpoint b.
func (in *receiver) continueFromPrecopy(ctx context.Context, b beginMessage) error {
	if b.Base != in.begin.Base || b.Base != 0 && b.Root != in.begin.Root || b.Epoch != in.begin.Epoch || b.RAMSize != in.begin.RAMSize {
		return fmt.Errorf("checkpoint %d/%d does not match the pre-copy data of %d/%d: %w", b.Epoch, b.Sequence, in.begin.Epoch, in.begin.Sequence, errProtocol)
	}
	if in.begin = b; in.refusal == nil {
		in.refusal = in.staged.convertToCheckpoint(ctx, in.replica, b)
	}
	if in.refusal != nil {
		return in.discardStaged()
	}
	return nil
}

// convertToCheckpoint checks that checkpoint b may start, and assigns the staged pre-copy data to
// it.
func (s *staged) convertToCheckpoint(ctx context.Context, r *Replica, b beginMessage) error {
	if err := s.background.Wait(); err != nil {
		return err
	}
	if err := r.acquire(ctx); err != nil {
		return err
	}
	defer r.release()
	if err := r.checkCommittable(s); err != nil {
		return err
	}
	admit := r.admitNew
	if b.Sequence == s.begin.Sequence { // the pre-copy data already used this sequence number, so it is not new
		admit = r.admit
	}
	if err := admit(b); err != nil {
		return err
	}
	if r.cfg.SpareMemory != nil && r.cfg.SpareMemory() < 0 {
		return fmt.Errorf("%w: this host is short of memory", errNoMemory)
	}
	r.mergeAbandonedMarkers(b)
	s.begin, s.bytes = b, 0
	return nil
}

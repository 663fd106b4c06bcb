package replica

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/ha/wire"
	"vmctl/vm/memory"
)

// SendCheckpoint sends a checkpoint whose pages have all been copied, and waits for the
// acknowledgement. After ErrLinkLost the stream is closed and it is unknown whether the checkpoint was
// committed. After a refusal the stream remains usable. errNeedFull makes the next checkpoint a
// full image. errStaleEpoch and ErrPromoted mean that the replica accepts no more checkpoints.
func (s *Sender) SendCheckpoint(ctx context.Context, checkpoint OutgoingCheckpoint) (sent SendStats, err error) {
	if sent, err = s.send(ctx, checkpoint); err != nil {
		return sent, fmt.Errorf("send checkpoint %d/%d: %w", s.cfg.Epoch, checkpoint.Sequence, err)
	}
	return sent, nil
}

// withIdleTimeout returns a context that is cancelled when the transfer makes no progress for
// AckTimeout.
func (s *Sender) withIdleTimeout(ctx context.Context) (_ context.Context, end func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	idle := time.AfterFunc(s.cfg.AckTimeout, func() { cancel(context.DeadlineExceeded) })
	s.idleTimer, s.limiter.waited = idle, 0
	return ctx, func() { idle.Stop(); cancel(nil) }
}

// transfer accumulates what has been sent for one checkpoint, including its pre-copy data.
type transfer struct {
	memory.EncodeSummary
	waits        SendWaits
	begin        beginMessage
	digest       *memory.ChunkStreamChecksum
	bulk         bool          // the transfer is large, so other guests' small checkpoints have priority on the link
	urgent       bool          // the guest is paused for the transfer, so the rate limit does not apply
	took, waited time.Duration // time spent sending pre-copy data, and the part of it spent in the rate limiter
	idleSince    time.Time     // when the last batch of pre-copy data was sent
}

func newTransfer(b beginMessage) *transfer {
	return &transfer{begin: b, digest: memory.NewChunkStreamChecksum()}
}

// header returns a checkpoint header with the fields that a checkpoint shares with its pre-copy
// data.
func (s *Sender) header(sequence uint64, outdated bool) beginMessage {
	b := beginMessage{
		Epoch:    s.cfg.Epoch,
		Sequence: sequence,
		Base:     s.base,
		Root:     s.root,
		Outdated: outdated,
		RAMSize:  s.cfg.RAMCopier.Image().Size(),
		Spec:     s.cfg.SpecHash,
	}
	if s.root == 0 {
		b.Base, b.Root, b.MaxImageSize = 0, sequence, s.fullImageSize
	}
	return b
}

// errIncomplete means that dirty pages remain uncopied, so the buffer is not a consistent state.
var errIncomplete = errors.New("pages of the guest were not copied")

func (s *Sender) send(ctx context.Context, out OutgoingCheckpoint) (SendStats, error) {
	switch {
	case s.stream == nil:
		return SendStats{}, fmt.Errorf("no stream: %w", ErrLinkLost)
	case out.Sequence == 0 || out.Sequence > s.lastSequence.Load() || out.Sequence <= s.base || out.Sequence <= s.pending.Sequence:
		return SendStats{}, fmt.Errorf("the sequence is not the last one issued, %d: %w", s.lastSequence.Load(), errSequenceUsed)
	case s.cfg.RAMCopier.PendingPages() > 0:
		return SendStats{}, errIncomplete
	case s.peerHasStalePrecopy: // the peer drops abandoned pre-copy data only when new pre-copy data arrives
		if err := s.SendPreCopy(ctx, out); err != nil {
			return SendStats{}, err
		}
	}
	ctx, end := s.withIdleTimeout(ctx)
	defer end()
	b := s.header(out.Sequence, out.Outdated)
	b.RunState, b.Time, b.OutputAwaitsCommit, b.BuffersOutput = out.RunState, out.Time, out.OutputAwaitsCommit, out.OutputBuffered
	b.ClockLag, b.Round = out.ClockLag, out.IsMigrationRound
	pages, flow := s.cfg.RAMCopier.Buffer().Pages().Len(), s.precopyTransfer
	if flow == nil {
		flow = newTransfer(b)
		s.progress.begin(pages)
	}
	s.precopyTransfer, s.pending = nil, b
	sent, started := SendStats{Full: s.root == 0, PrecopyTime: flow.took}, time.Now()
	flow.begin, flow.bulk, flow.urgent = b, sent.Full || pages > bulkPages, out.IgnoreRateLimit
	s.cfg.BandwidthArbiter.begin(flow.bulk)
	defer s.cfg.BandwidthArbiter.end(flow.bulk)
	err := s.withStream(ctx, func() error {
		var err error
		if sent.DeviceStateBytes, err = s.transmit(ctx, out, flow); err != nil {
			return err
		}
		sent.EncodeSummary, sent.WriteTime = flow.EncodeSummary, flow.took+time.Since(started)
		err = s.awaitCommit(flow)
		sent.Waits = flow.waits
		s.compression.end(time.Now())
		return err
	})
	sent.Duration, sent.RateLimitWait, sent.Rate = flow.took+time.Since(started), flow.waited+s.limiter.waited, s.compression.rate()
	if errors.Is(err, ErrLinkLost) {
		return sent, err
	}
	s.resolvePending(err == nil)
	// A delta can need more memory on the peer than a full image does.
	if errors.Is(err, errNeedFull) || errors.Is(err, errNoMemory) && flow.Bytes >= guaranteedDeltaBytes {
		s.wantFull = true
		s.resetToFull()
	}
	return sent, err
}

// SendGuestNetworkConnections sends the guest's open connections to the peer. Call it between
// checkpoints.
func (s *Sender) SendGuestNetworkConnections(ctx context.Context, connections []byte) error {
	if s.stream == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, s.cfg.AckTimeout)
	defer cancel()
	kept, rest := s.connectionsToSend(connections)
	err := s.withStream(ctx, func() error {
		return s.stream.Send(KindGuestConnections, connectionsMessage{Epoch: s.cfg.Epoch, Open: rest, Prefix: kept})
	})
	if err != nil {
		return fmt.Errorf("send the guest's connections: %w", err)
	}
	return nil
}

// offerEmptyImage tells the peer how much memory a full copy of guest RAM needs, when that copy
// does not fit there. It does so by sending a checkpoint without pages. The peer refuses the
// checkpoint, and may discard its outdated copy to make space.
func (s *Sender) offerEmptyImage(b beginMessage) error {
	if err := s.stream.Send(KindBegin, b); err != nil {
		return err
	}
	if err := s.stream.Send(KindEnd, endMessage{Epoch: b.Epoch, Sequence: b.Sequence}); err != nil {
		return err
	}
	if err := s.readReply(KindAck, b); err != nil {
		return err
	}
	return fmt.Errorf("the replica acknowledged an image that was never sent: %w", errProtocol)
}

// transmit writes the frames of a checkpoint and returns the size of the device state as sent.
func (s *Sender) transmit(ctx context.Context, out OutgoingCheckpoint, flow *transfer) (stateBytes int, err error) {
	b := flow.begin
	b.ConnectionsPrefix, b.Connections = s.connectionsToSend(out.Connections)
	b.Output = out.Output
	if err := s.sendBegin(b); err != nil {
		return 0, err
	}
	if err := s.sendPages(ctx, flow, s.cfg.RAMCopier.Buffer()); err != nil {
		return 0, err
	}
	s.progress.pages.Store(s.progress.total.Load())
	end := endMessage{Epoch: b.Epoch, Sequence: b.Sequence, Chunks: flow.Chunks, Pages: flow.Pages, Zeros: flow.ZeroPages, Checksum: flow.Checksum}
	blob := s.compressState(out.DeviceState, &end) // meanwhile the peer processes the pages
	for off := 0; off < len(blob); off += blobPartSize {
		part := blob[off:min(off+blobPartSize, len(blob))]
		if err := s.stream.Send(KindDeviceState, blobMessage{Epoch: b.Epoch, Sequence: b.Sequence, Offset: int64(off), Data: part}); err != nil {
			return 0, err
		}
	}
	if out.BeforeCommit != nil {
		if err := out.BeforeCommit(); err != nil {
			return 0, err
		}
	}
	return len(blob), s.stream.Send(KindEnd, end)
}

// sendBegin writes the first frame of a checkpoint or of its pre-copy data.
func (s *Sender) sendBegin(b beginMessage) error {
	if b.Base == 0 {
		s.compression.startCompressed()
	}
	s.compression.begin(time.Now())
	return s.stream.Send(KindBegin, b)
}

// sendPages drains the buffer into the stream.
func (s *Sender) sendPages(ctx context.Context, flow *transfer, buffer *memory.DirtyPageBuffer) error {
	previous := s.sampleTransit()
	b := flow.begin
	s.unconfirmed.Merge(buffer.Pages())
	defer buffer.Reset()
	options := memory.EncodeOptions{ShouldCompress: s.shouldCompress, UseS2: s.useFastCodec, ChangedLines: b.Base != 0}
	sum, err := memory.Encode(ctx, buffer, options,
		func(chunk memory.Chunk) error {
			m := chunkMessage{Epoch: b.Epoch, Sequence: b.Sequence, Index: flow.Chunks, Data: chunk}
			flow.Chunks++
			flow.digest.Add(chunk)
			waiting := time.Now()
			if !flow.urgent {
				if err := s.limiter.wait(ctx, len(chunk)); err != nil {
					return err
				}
			}
			if err := s.cfg.BandwidthArbiter.waitForChunk(ctx, flow.bulk, len(chunk)); err != nil {
				return err
			}
			s.compression.excludeIdle(time.Since(waiting))
			sample := s.sampleTransit()
			flow.waits.addChunk(previous, sample, sample.at.Sub(waiting))
			previous = sample
			s.idleTimer.Reset(s.cfg.AckTimeout)
			err := s.stream.Send(KindRAMChunk, &m)
			s.compression.addChunk(chunk.UncompressedBytes(), len(chunk), time.Now())
			s.progress.bytes.Add(uint64(len(chunk)))
			s.progress.pages.Add(uint64(chunk.UncompressedBytes() / memory.PageSize))
			return err
		})
	flow.Pages, flow.ZeroPages, flow.Bytes, flow.Checksum = flow.Pages+sum.Pages, flow.ZeroPages+sum.ZeroPages, flow.Bytes+sum.Bytes, flow.digest.Sum()
	flow.Patched += sum.Patched
	return err
}

// shouldCompress reports whether to compress the next chunk.
func (s *Sender) shouldCompress() bool {
	return s.cfg.compressAlways || s.compression.shouldCompress()
}

// useFastCodec reports whether to compress with S2, which favours speed over size.
func (s *Sender) useFastCodec() bool { return !s.compression.isLinkSlow() }

// refusedError distinguishes a refusal by the peer from a broken link.
type refusedError struct{ error }

func (e refusedError) Unwrap() error { return e.error }

// readReply reads the reply to a KindEnd or KindInvalidate frame.
func (s *Sender) readReply(want wire.FrameKind, b beginMessage) error {
	kind, body, err := s.stream.Receive()
	if err != nil {
		return err
	}
	switch kind {
	case want:
		var ack ackMessage
		if err := wire.Decode(body, &ack); err != nil {
			return err
		}
		if ack.Epoch != b.Epoch || ack.Sequence != b.Sequence {
			return fmt.Errorf("acknowledgement of %d/%d: %w", ack.Epoch, ack.Sequence, errProtocol)
		}
		s.peerDriveWait = ack.DriveWait
		return nil
	case KindRefused:
		var refused refusedMessage
		if err := wire.Decode(body, &refused); err != nil {
			return err
		}
		if refused.Epoch != b.Epoch || refused.Sequence != b.Sequence {
			return fmt.Errorf("refusal of %d/%d: %w", refused.Epoch, refused.Sequence, errProtocol)
		}
		return refusedError{refused.asError()}
	}
	return fmt.Errorf("kind %d instead of an answer: %w", kind, errProtocol)
}

// InvalidateCheckpoints tells the replica that no checkpoint sent so far may be resumed.
func (s *Sender) InvalidateCheckpoints(ctx context.Context, reason string) error {
	if s.stream == nil {
		return fmt.Errorf("invalidate the replica's checkpoints: no stream: %w", ErrLinkLost)
	}
	ctx, cancel := context.WithTimeout(ctx, s.cfg.AckTimeout)
	defer cancel()
	b := beginMessage{Epoch: s.cfg.Epoch, Sequence: max(s.lastSequence.Load(), s.peerHighest)}
	s.resetToFull()
	s.peerHasStalePrecopy = false // the peer discards pre-copy data whatever it replies
	err := s.withStream(ctx, func() error {
		if err := s.stream.Send(KindInvalidate, invalidationMessage{Epoch: b.Epoch, Sequence: b.Sequence, Reason: reason}); err != nil {
			return err
		}
		return s.readReply(KindInvalidated, b)
	})
	if err != nil {
		return fmt.Errorf("invalidate the replica's checkpoints: %w", err)
	}
	return nil
}

// withStream runs do, which blocks on the stream, and closes the stream if ctx ends first. Any
// error other than a refusal also closes the stream, because its protocol state is then unknown.
func (s *Sender) withStream(ctx context.Context, do func() error) error {
	stream := s.stream
	stop := context.AfterFunc(ctx, func() { _ = stream.Close() })
	err := do()
	expired := !stop()
	var refused refusedError
	if expired && (err == nil || errors.As(err, &refused)) {
		s.detach() // the stream is being closed, but the reply arrived first and is valid
		return err
	}
	if err == nil || errors.As(err, &refused) {
		return err
	}
	s.detach()
	return errors.Join(ErrLinkLost, err, context.Cause(ctx))
}

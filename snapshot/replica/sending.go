package replica

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"time"

	"vmctl/snapshot/memory"
	"vmctl/snapshot/wire"
)

// Send sends a checkpoint whose pages have all been copied, and waits for the Ack. After ErrLink
// the stream is closed and it is unknown whether the checkpoint was committed. After a refusal the
// stream remains usable. errNeedFull makes the next checkpoint a full image. errStaleEpoch and
// ErrPromoted mean that the replica accepts no more checkpoints.
func (s *Sender) Send(ctx context.Context, out Outgoing) (sent Sent, err error) {
	if sent, err = s.send(ctx, out); err != nil {
		return sent, fmt.Errorf("send checkpoint %d/%d: %w", s.cfg.Epoch, out.Sequence, err)
	}
	return sent, nil
}

// withIdleTimeout returns a context that is cancelled when the transfer makes no progress for
// AckTimeout.
func (s *Sender) watched(ctx context.Context) (_ context.Context, end func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	idle := time.AfterFunc(s.cfg.AckTimeout, func() { cancel(context.DeadlineExceeded) })
	s.idle, s.pace.waited = idle, 0
	return ctx, func() { idle.Stop(); cancel(nil) }
}

// transfer accumulates what has been sent for one checkpoint, including its pre-copy data.
type outflow struct {
	memory.Summary
	begin        Begin
	digest       *memory.Digest
	bulk         bool          // the transfer yields to other guests' deltas
	urgent       bool          // see Outgoing.Urgent
	took, waited time.Duration // duration and rate-limit wait of pre-copy
	rested       time.Time     // when the last Flush ended
}

func newOutflow(b Begin) *outflow { return &outflow{begin: b, digest: memory.NewDigest()} }

// header returns the Begin fields that a checkpoint shares with its pre-copy data.
func (s *Sender) header(sequence uint64, outdated bool) Begin {
	b := Begin{Epoch: s.cfg.Epoch, Sequence: sequence, Base: s.base, Root: s.root, Outdated: outdated, RAMSize: s.cfg.Copy.Image().Size(), Spec: s.cfg.Spec}
	if s.root == 0 {
		b.Base, b.Root, b.Needs = 0, sequence, s.needs
	}
	return b
}

// errIncomplete means that dirty pages remain uncopied, so the buffer is not a consistent state.
var errIncomplete = errors.New("pages of the guest were not copied")

func (s *Sender) send(ctx context.Context, out Outgoing) (Sent, error) {
	switch {
	case s.stream == nil:
		return Sent{}, fmt.Errorf("no stream: %w", ErrLink)
	case out.Sequence == 0 || out.Sequence > s.number.Load() || out.Sequence <= s.base || out.Sequence <= s.pending.Sequence:
		return Sent{}, fmt.Errorf("it is not the number given out last, %d: %w", s.number.Load(), errUsed)
	case s.cfg.Copy.Pending() > 0:
		return Sent{}, errIncomplete
	case s.replaces: // only new pre-copy data replaces abandoned pre-copy data
		if err := s.Flush(ctx, out); err != nil {
			return Sent{}, err
		}
	}
	ctx, end := s.watched(ctx)
	defer end()
	b := s.header(out.Sequence, out.Outdated)
	b.RunState, b.Time, b.Connections, b.Awaited, b.Held = out.RunState, out.Time, out.Connections, out.Awaited, out.Held
	b.Lost = out.Lost
	pages, flow := s.cfg.Copy.Buffer().Pages().Pages(), s.draft
	if flow == nil {
		flow = newOutflow(b)
		s.progress.begin(pages)
	}
	s.draft, s.pending = nil, b
	sent, started := Sent{Full: s.root == 0, Draft: flow.took}, time.Now()
	flow.begin, flow.bulk, flow.urgent = b, sent.Full || pages > bulkPages, out.Urgent
	s.cfg.Share.begin(flow.bulk)
	defer s.cfg.Share.end(flow.bulk)
	err := s.bounded(ctx, func() error {
		var err error
		if sent.Blob, err = s.transmit(ctx, out, flow); err != nil {
			return err
		}
		sent.Summary, sent.Out = flow.Summary, flow.took+time.Since(started)
		err = s.answer(KindAck, b)
		s.pays.end(time.Now())
		return err
	})
	sent.Duration, sent.Waited, sent.Rate = flow.took+time.Since(started), flow.waited+s.pace.waited, s.pays.rate()
	if errors.Is(err, ErrLink) {
		return sent, err
	}
	s.settle(err == nil)
	// A delta can need more memory on the peer than a full image does.
	if errors.Is(err, errNeedFull) || errors.Is(err, errNoRoom) && flow.Bytes >= roomEvery {
		s.wantFull = true
		s.restart()
	}
	return sent, err
}

// SendConnections sends the guest's open connections to the peer. Call it between checkpoints.
func (s *Sender) Tell(ctx context.Context, connections []byte) error {
	if s.stream == nil || !s.listens {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, s.cfg.AckTimeout)
	defer cancel()
	err := s.bounded(ctx, func() error {
		return s.stream.Send(KindConnections, Connections{Epoch: s.cfg.Epoch, Open: connections})
	})
	if err != nil {
		return fmt.Errorf("tell of the guest's connections: %w", err)
	}
	return nil
}

// offerEmptyImage begins and immediately ends a full image that does not fit on the peer. The peer
// replies with a refusal and may discard its outdated image.
func (s *Sender) offer(b Begin) error {
	if err := s.stream.Send(KindBegin, b); err != nil {
		return err
	}
	if err := s.stream.Send(KindEnd, End{Epoch: b.Epoch, Sequence: b.Sequence}); err != nil {
		return err
	}
	if err := s.answer(KindAck, b); err != nil {
		return err
	}
	return fmt.Errorf("an image of which nothing was sent is acknowledged: %w", errProtocol)
}

// transmit writes the frames of a checkpoint and returns the size of the device state as sent.
func (s *Sender) transmit(ctx context.Context, out Outgoing, flow *outflow) (state int, err error) {
	b := flow.begin
	if err := s.begin(b); err != nil {
		return 0, err
	}
	if err := s.sendPages(ctx, flow); err != nil {
		return 0, err
	}
	s.progress.pages.Store(s.progress.of.Load())
	blob, packed := out.Blob, false
	if s.unpacks { // compress while the peer processes the pages
		blob, packed = pack(blob)
	}
	for off := 0; off < len(blob); off += blobPart {
		part := blob[off:min(off+blobPart, len(blob))]
		if err := s.stream.Send(KindBlob, Blob{Epoch: b.Epoch, Sequence: b.Sequence, Offset: int64(off), Data: part}); err != nil {
			return 0, err
		}
	}
	blobSum := sha256.Sum256(out.Blob)
	if out.Vouch != nil {
		if err := out.Vouch(); err != nil {
			return 0, err
		}
	}
	return len(blob), s.stream.Send(KindEnd, End{Epoch: b.Epoch, Sequence: b.Sequence, Chunks: flow.Chunks,
		Pages: flow.Pages, Zeros: flow.Zeros, Checksum: flow.Checksum, BlobSum: blobSum[:], Packed: packed})
}

// sendBegin writes the first frame of a checkpoint or of its pre-copy data.
func (s *Sender) begin(b Begin) error {
	if b.Base == 0 && s.quick {
		s.pays.hope()
	}
	s.pays.begin(time.Now())
	return s.stream.Send(KindBegin, b)
}

// sendPages drains the buffer into the stream.
func (s *Sender) sendPages(ctx context.Context, flow *outflow) error {
	b, buffer := flow.begin, s.cfg.Copy.Buffer()
	s.unproved.Merge(buffer.Pages())
	defer buffer.Reset()
	sum, err := s.encoder.Encode(ctx, buffer, memory.EncodeOptions{Choose: s.compress, Quick: s.quickly},
		func(chunk memory.Chunk) error {
			m := Chunk{Epoch: b.Epoch, Sequence: b.Sequence, Index: flow.Chunks, Data: chunk}
			flow.Chunks++
			flow.digest.Add(chunk)
			waiting := time.Now()
			if !flow.urgent {
				if err := s.pace.wait(ctx, len(chunk)); err != nil {
					return err
				}
			}
			if err := s.cfg.Share.chunk(ctx, flow.bulk, len(chunk)); err != nil {
				return err
			}
			s.pays.idle(time.Since(waiting))
			s.idle.Reset(s.cfg.AckTimeout)
			err := s.stream.Send(KindChunk, &m)
			s.pays.sent(chunk.PageBytes(), len(chunk), time.Now())
			s.progress.bytes.Add(uint64(len(chunk)))
			s.progress.pages.Add(uint64(chunk.PageBytes() / memory.PageSize))
			return err
		})
	flow.Pages, flow.Zeros, flow.Bytes, flow.Checksum = flow.Pages+sum.Pages, flow.Zeros+sum.Zeros, flow.Bytes+sum.Bytes, flow.digest.Sum()
	return err
}

// shouldCompress reports whether to compress the next chunk.
func (s *Sender) compress() bool {
	return s.cfg.compressAlways || s.pays.compress()
}

// useFastCodec reports whether to compress with S2, which favours speed over size.
func (s *Sender) quickly() bool { return s.quick && !s.pays.slow() }

// refusedError distinguishes a refusal by the peer from a broken link.
type refusedError struct{ error }

func (e refusedError) Unwrap() error { return e.error }

// readReply reads the reply to an End or an Invalidation.
func (s *Sender) answer(want wire.Kind, b Begin) error {
	kind, body, err := s.stream.Receive()
	if err != nil {
		return err
	}
	switch kind {
	case want:
		var ack Ack
		if err := wire.Decode(body, &ack); err != nil {
			return err
		}
		if ack.Epoch != b.Epoch || ack.Sequence != b.Sequence {
			return fmt.Errorf("acknowledgement of %d/%d: %w", ack.Epoch, ack.Sequence, errProtocol)
		}
		return nil
	case KindRefused:
		var refused Refused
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

// Invalidate tells the replica that no checkpoint sent so far may be resumed.
func (s *Sender) Void(ctx context.Context, reason string) error {
	if s.stream == nil {
		return fmt.Errorf("void the replica's checkpoints: no stream: %w", ErrLink)
	}
	ctx, cancel := context.WithTimeout(ctx, s.cfg.AckTimeout)
	defer cancel()
	b := Begin{Epoch: s.cfg.Epoch, Sequence: max(s.number.Load(), s.above)}
	s.restart()
	s.replaces = false // the peer discards pre-copy data whatever it replies
	err := s.bounded(ctx, func() error {
		if err := s.stream.Send(KindVoid, Void{Epoch: b.Epoch, Sequence: b.Sequence, Reason: reason}); err != nil {
			return err
		}
		return s.answer(KindVoided, b)
	})
	if err != nil {
		return fmt.Errorf("void the replica's checkpoints: %w", err)
	}
	return nil
}

// withStream runs do, which blocks on the stream, and closes the stream if ctx ends first. Any
// error other than a refusal also closes the stream, because its protocol state is then unknown.
func (s *Sender) bounded(ctx context.Context, do func() error) error {
	stream := s.stream
	stop := context.AfterFunc(ctx, func() { _ = stream.Close() })
	err := do()
	expired := !stop()
	var refused refusedError
	if expired && (err == nil || errors.As(err, &refused)) {
		s.detach() // the reply arrived just in time and is still valid
		return err
	}
	if err == nil || errors.As(err, &refused) {
		return err
	}
	s.detach()
	return errors.Join(ErrLink, err, context.Cause(ctx))
}

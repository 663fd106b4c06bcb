package replica

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"

	"vmctl/ha/wire"
)

// ReceiveCheckpoints serves one checkpoint stream until it ends, and then closes it. A stream that
// ends between checkpoints is not an error. Several streams may be served at once, because a sender
// can reconnect before its old connection is detected as dead.
func (r *Replica) ReceiveCheckpoints(ctx context.Context, stream Stream) error {
	r.closing.Lock()
	if r.ctx.Err() != nil {
		r.closing.Unlock()
		return errors.Join(fmt.Errorf("receive checkpoints of %s: %w", r.cfg.Name, errClosed), stream.Close())
	}
	r.receivers.Add(1)
	r.closing.Unlock()
	defer r.receivers.Done()

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(r.ctx, cancel)()
	defer context.AfterFunc(ctx, func() { _ = stream.Close() })()
	defer stream.Close()
	in := &receiver{replica: r, stream: stream}
	err := in.run(ctx)
	err = errors.Join(err, in.discardStaged())
	if ctx.Err() != nil && err == nil {
		err = ctx.Err()
	}
	if err != nil {
		return fmt.Errorf("receive checkpoints of %s: %w", r.cfg.Name, err)
	}
	return nil
}

// receiver is the state of one incoming stream.
type receiver struct {
	replica *Replica
	stream  Stream
	open    bool         // a checkpoint has begun and has not ended yet
	begin   beginMessage // header of the open checkpoint
	staged  *staged      // nil if the checkpoint was refused
	refusal error        // reported at the end of the checkpoint, when the sender reads the reply
	chunk   chunkMessage // reused to avoid allocating a buffer per chunk

	connections []byte // see receiveConnections
}

// inPrecopy reports whether the open transfer is pre-copy data.
func (in *receiver) inPrecopy() bool { return in.open && in.begin.IsPrecopy }

func (in *receiver) run(ctx context.Context) error {
	ready, err := in.replica.ready(ctx)
	if err != nil {
		return err
	}
	if err := in.stream.Send(KindReady, ready); err != nil {
		return err
	}
	for {
		kind, body, err := in.stream.Receive()
		if errors.Is(err, io.EOF) && !in.open {
			return nil
		}
		if err != nil {
			return err
		}
		if err := in.handle(ctx, kind, body); err != nil {
			return err
		}
	}
}

func (r *Replica) ready(ctx context.Context) (ReceiverHandshake, error) {
	if err := r.acquire(ctx); err != nil {
		return ReceiverHandshake{}, err
	}
	defer r.release()
	if err := r.recoverIfBroken(); err != nil {
		return ReceiverHandshake{}, err
	}
	ready := ReceiverHandshake{
		Floor:         r.floor.Load(),
		Newest:        r.highestStarted.Epoch,
		Highest:       r.highestStarted.Sequence,
		HasRAM:        r.hasMemory,
		SpaceForImage: r.spaceForImage(),
	}
	observe := func(epoch, sequence uint64) {
		if (beginMessage{Epoch: ready.Newest, Sequence: ready.Highest}).isBefore(epoch, sequence) {
			ready.Newest, ready.Highest = epoch, sequence
		}
	}
	if c := r.rec.Commit; c != nil {
		ready.Epoch, ready.Sequence, ready.Root = c.Begin.Epoch, c.Begin.Sequence, c.Begin.Root
		ready.RAMSize, ready.Spec = c.Begin.RAMSize, c.Begin.Spec
		observe(ready.Epoch, ready.Sequence)
	}
	if v := r.rec.Invalidation; v != nil {
		observe(v.Epoch, v.Sequence)
	}
	return ready, nil
}

// handle processes one frame. An error ends the stream. A failure that affects only one checkpoint
// is reported to the sender instead.
func (in *receiver) handle(ctx context.Context, kind wire.FrameKind, body []byte) error {
	switch kind {
	case KindBegin:
		return in.handleBegin(ctx, body)
	case KindRAMChunk:
		in.chunk.Data = in.chunk.Data[:0]
		if err := wire.Decode(body, &in.chunk); err != nil {
			return err
		}
		return in.handlePart(in.chunk.Epoch, in.chunk.Sequence, func() error { return in.staged.addChunk(&in.chunk) })
	case KindDeviceState:
		var m blobMessage
		if err := wire.Decode(body, &m); err != nil {
			return err
		}
		return in.handlePart(m.Epoch, m.Sequence, func() error { return in.staged.addBlob(&m) })
	case KindEnd:
		return in.handleEnd(ctx, body)
	case KindInvalidate:
		return in.handleInvalidate(ctx, body)
	case KindListHashes:
		return in.handleListHashes(ctx, body)
	case KindGuestConnections:
		return in.handleConnections(ctx, body)
	}
	return fmt.Errorf("kind %d: %w", kind, errProtocol)
}

func (in *receiver) handleBegin(ctx context.Context, body []byte) error {
	var b beginMessage
	if err := wire.Decode(body, &b); err != nil {
		return err
	}
	if err := in.receiveNetworkState(&b); err != nil {
		return err
	}
	if !b.IsPrecopy {
		in.replica.inRounds.Store(b.Round)
	}
	if in.inPrecopy() && !b.IsPrecopy {
		return in.continueFromPrecopy(ctx, b)
	}
	if err := in.abandonPrecopy(); err != nil {
		return err
	}
	if in.open {
		return fmt.Errorf("checkpoint %d/%d started before %d/%d ended: %w", b.Epoch, b.Sequence, in.begin.Epoch, in.begin.Sequence, errProtocol)
	}
	in.open, in.begin = true, b
	in.staged, in.refusal = in.replica.stage(ctx, b)
	return nil
}

// handlePart processes a RAM chunk or a piece of device state.
func (in *receiver) handlePart(epoch, sequence uint64, add func() error) error {
	if !in.open || epoch != in.begin.Epoch || sequence != in.begin.Sequence {
		return fmt.Errorf("data of checkpoint %d/%d is out of order: %w", epoch, sequence, errProtocol)
	}
	if in.refusal == nil && epoch < in.replica.floor.Load() {
		in.refusal = errStaleEpoch
	}
	if in.refusal == nil {
		in.refusal = add()
	}
	if errors.Is(in.refusal, errProtocol) {
		return in.refusal
	}
	if in.refusal != nil {
		return in.discardStaged()
	}
	return nil
}

func (in *receiver) handleEnd(ctx context.Context, body []byte) error {
	var end endMessage
	if err := wire.Decode(body, &end); err != nil {
		return err
	}
	if !in.open || in.inPrecopy() || end.Epoch != in.begin.Epoch || end.Sequence != in.begin.Sequence {
		return fmt.Errorf("end of checkpoint %d/%d is out of order: %w", end.Epoch, end.Sequence, errProtocol)
	}
	received := in.staged
	acknowledge := sync.OnceValue(func() error {
		return in.stream.Send(KindAck, ackMessage{Epoch: end.Epoch, Sequence: end.Sequence, DriveWait: received.driveWait})
	})
	err, committed := in.refusal, false
	if err == nil {
		err = in.replica.commit(ctx, in.staged, &end, func() { committed = true; _ = acknowledge() })
	}
	in.open, in.refusal = false, nil
	if dropErr := in.discardStaged(); dropErr != nil {
		in.replica.cfg.Log.Warn("cannot remove a staged checkpoint", "guest", in.replica.cfg.Name, "error", dropErr)
	}
	if committed && err != nil { // the next checkpoint finishes the commit or reports the error
		in.replica.cfg.Log.Warn("checkpoint committed but not yet applied", "guest", in.replica.cfg.Name, "error", err)
		err = nil
	}
	if err != nil {
		in.replica.freeMemoryAfterFailure(ctx, in.begin, err)
		return in.refuse(end.Epoch, end.Sequence, err)
	}
	return acknowledge()
}

func (in *receiver) handleInvalidate(ctx context.Context, body []byte) error {
	var v invalidationMessage
	if err := wire.Decode(body, &v); err != nil {
		return err
	}
	if err := in.abandonPrecopy(); err != nil {
		return err
	}
	if in.open {
		return fmt.Errorf("invalidation during a checkpoint: %w", errProtocol)
	}
	if err := in.replica.InvalidateCheckpoints(ctx, v.Epoch, v.Sequence, v.Reason); err != nil {
		return in.refuse(v.Epoch, v.Sequence, err)
	}
	return in.stream.Send(KindInvalidated, ackMessage{Epoch: v.Epoch, Sequence: v.Sequence})
}

// handleConnections stores the guest's open network connections for a failover. The list is not
// persisted, because the clients would time out before a restarted agent could use it.
func (in *receiver) handleConnections(ctx context.Context, body []byte) error {
	var m connectionsMessage
	if err := wire.Decode(body, &m); err != nil {
		return err
	}
	if in.open && !in.inPrecopy() {
		return fmt.Errorf("connections inside a checkpoint: %w", errProtocol)
	}
	list, err := in.receiveConnections(m.Prefix, m.Open)
	if err != nil {
		return err
	}
	r := in.replica
	if err := r.acquire(ctx); err != nil {
		return err
	}
	defer r.release()
	if m.Epoch >= r.floor.Load() {
		r.connections = list
	}
	return nil
}

func (in *receiver) refuse(epoch, sequence uint64, err error) error {
	in.replica.cfg.Log.Warn("checkpoint refused", "guest", in.replica.cfg.Name, "epoch", epoch, "sequence", sequence, "error", err)
	reason := err.Error()
	return in.stream.Send(KindRefused, refusedMessage{Epoch: epoch, Sequence: sequence, Code: codeOf(err), Reason: reason[:min(len(reason), maxText)]})
}

// discardStaged discards the staged checkpoint, if there is one.
func (in *receiver) discardStaged() error {
	if in.staged == nil {
		return nil
	}
	s := in.staged
	in.staged = nil
	return s.discard()
}

package mirror

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/replication/ledger"
	"vmctl/node/replication/undo"
)

// session is the peer's end of one replication stream.
type session struct {
	r                  *Receiver
	stream             Stream
	disks              []*undo.Disk
	streamID           uint64
	writeToken         uint64 // result of ReplicaStateFile.MarkDirty when the stream was admitted
	lastID             uint64
	applied            atomic.Uint64 // ID of the last frame applied to the disks
	wake               chan struct{} // wakes ackLoop
	ackMu              sync.Mutex    // held while an ack is sent, so that IDs ascend
	lastAcked          uint64        // ID of the last ack sent
	hashes             chan HashRequest
	holes              chan HoleMapRequest
	consistentRequests chan consistentRequest
	proposals          chan *ledger.DataGenerationProposal
	gathered           gatheredWrites
	backlog            backlog       // writes that wait until the data they overwrite is durable in an undo log
	syncing            atomic.Int32  // number of syncs that frames may be waiting for
	syncWake           chan struct{} // wakes syncLoop
	syncWanted         atomic.Bool   // the owner waits for a sync that has not begun
	synced             atomic.Uint64 // ID of the last durable frame
}

// Serve applies the owner's frames until the stream fails, ctx is canceled, Stop is called or a
// newer Serve starts. It closes the stream and always returns a non-nil error with the reason.
func (r *Receiver) Serve(ctx context.Context, stream Stream) error {
	defer stream.Close()
	stop := context.AfterFunc(ctx, func() { stream.Close() })
	defer stop()
	s := &session{r: r, stream: stream, wake: make(chan struct{}, 1), hashes: make(chan HashRequest, 64), consistentRequests: make(chan consistentRequest, 4),
		holes: make(chan HoleMapRequest, holeLookups), proposals: make(chan *ledger.DataGenerationProposal, 1), syncWake: make(chan struct{}, 1)}
	s.backlog.init()
	hello, err := receiveHello(stream)
	if err == nil {
		s.disks, s.streamID, s.writeToken, err = r.admit(stream, hello)
	}
	admitted := err == nil
	if admitted {
		defer r.endSession()
		r.lastFrame.Store(time.Now().UnixNano())
		r.log.Info("replication stream from the owner started", "epoch", hello.Epoch)
		err = s.run(ctx)
		r.endStream(s.streamID)
	}
	if ctx.Err() != nil {
		err = ctx.Err()
	}
	s.sendFailure(err)
	level := slog.LevelWarn
	if ctx.Err() != nil || errors.Is(err, io.EOF) { // one side ended the stream on purpose
		level = slog.LevelInfo
	}
	r.log.Log(context.WithoutCancel(ctx), level, "replication stream from the owner ended", "reason", err)
	if admitted {
		if failed := r.markClean(s.writeToken); failed != nil && !errors.Is(failed, undo.ErrClosed) && !errors.Is(failed, errIdentityClosed) {
			r.log.Warn("cannot flush the replica's disks", "error", failed)
		}
	}
	return fmt.Errorf("replica of %s: %w", r.opts.Guest, err)
}

func receiveHello(stream Stream) (Hello, error) {
	kind, body, err := stream.Receive()
	if err != nil {
		return Hello{}, fmt.Errorf("receive from the owner: %w", err)
	}
	var hello Hello
	if kind != KindHello {
		return Hello{}, fmt.Errorf("%w: got kind %d, expected Hello", errMessage, kind)
	}
	return hello, decode(body, &hello)
}

// failureSendTimeout limits the time spent sending the reason for a failure to an owner that may
// not be reading.
const failureSendTimeout = time.Second

func (s *session) sendFailure(reason error) {
	timer := time.AfterFunc(failureSendTimeout, func() { s.stream.Close() })
	defer timer.Stop()
	// Ignore the error: the stream itself may be what failed.
	_ = s.stream.Send(KindError, &StreamFailure{Text: reason.Error()})
}

// run applies frames until an error occurs. Background goroutines acknowledge, hash and flush.
func (s *session) run(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var background sync.WaitGroup
	for _, part := range []func(context.Context) error{s.ackLoop, s.hashLoop, s.syncLoop, s.flushLoop, s.applyBacklog, s.consistentLoop, s.acceptGenerations} {
		background.Go(func() {
			if err := part(ctx); err != nil {
				cancel(err)
				s.r.endStream(s.streamID) // stop applying frames
				s.sendFailure(err)
				s.stream.Close()
			}
		})
	}
	for {
		err := s.receiveFrame(ctx)
		if err == nil {
			continue
		}
		if cause := context.Cause(ctx); cause != nil {
			err = cause
		}
		cancel(err)
		background.Wait()
		return err
	}
}

// receiveFrame receives and handles one frame.
func (s *session) receiveFrame(ctx context.Context) error {
	kind, body, err := s.stream.Receive()
	if err != nil {
		return fmt.Errorf("receive from the owner: %w", err)
	}
	s.r.lastFrame.Store(time.Now().UnixNano())
	if kind == KindWrite {
		return s.handleWrite(ctx, body)
	}
	if err := s.applyGathered(ctx); err != nil {
		return err
	}
	switch kind {
	case KindWriteZeroes:
		return s.handleZero(ctx, body)
	case KindFlush:
		return s.handleFlush(ctx, body)
	case KindRollbackMarker:
		return s.handleMarker(ctx, body)
	case KindHashRequest:
		return s.queueHash(ctx, body)
	case KindHoleRequest:
		return s.queueHoles(ctx, body)
	case KindGenerationProposal:
		return s.queueProposal(ctx, body)
	case KindResyncBegin:
		return s.handleHold(ctx, body)
	case KindResyncEnd:
		return s.queueConsistent(ctx, body)
	default:
		return fmt.Errorf("%w: kind %d from the owner", errMessage, kind)
	}
}

// diskForFrame checks that id is the next frame ID, and returns the disk with this index in
// Hello.Disks.
func (s *session) diskForFrame(number uint32, id uint64) (*undo.Disk, error) {
	if id != s.lastID+1 {
		return nil, fmt.Errorf("%w: frame %d after %d", errMessage, id, s.lastID)
	}
	if int64(number) >= int64(len(s.disks)) {
		return nil, fmt.Errorf("%w: disk number %d of %d", errMessage, number, len(s.disks))
	}
	return s.disks[number], nil
}

func (s *session) handleWrite(ctx context.Context, body []byte) error {
	m, err := decodeWrite(body)
	if err != nil {
		return err
	}
	disk, err := s.diskForFrame(m.Disk, m.ID)
	if err != nil {
		return err
	}
	if len(m.Data) < chunkSize { // not from a resync, so a guest waits for the ack, which shares this host's link
		linkShareOf(s.stream).NoteDiskWrite()
	}
	return s.submitWrite(ctx, change{id: m.ID, disk: disk, off: m.Offset, length: int64(len(m.Data)), data: m.Data})
}

func (s *session) handleZero(ctx context.Context, body []byte) error {
	var m WriteZeroes
	if err := decode(body, &m); err != nil {
		return err
	}
	disk, err := s.diskForFrame(m.Disk, m.ID)
	if err != nil {
		return err
	}
	return s.submitChange(ctx, change{id: m.ID, disk: disk, off: m.Offset, length: m.Length, zero: true})
}

func (s *session) handleMarker(ctx context.Context, body []byte) error {
	var m RollbackMarker
	if err := decode(body, &m); err != nil {
		return err
	}
	if m.ID != s.lastID+1 {
		return fmt.Errorf("%w: frame %d after %d", errMessage, m.ID, s.lastID)
	}
	if err := s.backlog.waitDrained(ctx); err != nil {
		return err
	}
	if err := s.r.apply(s.streamID, func() error { return s.r.setMark(m.Sequence) }); err != nil {
		return err
	}
	s.lastID = m.ID
	return s.markApplied(m.ID)
}

// queueHash passes a request to hashLoop, so that disk reads do not delay the acks of writes.
func (s *session) queueHash(ctx context.Context, body []byte) error {
	var m HashRequest
	if err := decode(body, &m); err != nil {
		return err
	}
	if int64(m.Disk) >= int64(len(s.disks)) || m.Count == 0 || m.Count > maxHashes ||
		m.Offset < 0 || m.Offset >= s.disks[m.Disk].Size() || m.Offset%chunkSize != 0 ||
		int64(m.Count-1)*chunkSize >= s.disks[m.Disk].Size()-m.Offset {
		return fmt.Errorf("%w: hashes of %d chunks at offset %d of disk %d", errMessage, m.Count, m.Offset, m.Disk)
	}
	select {
	case s.hashes <- m:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// hashLoop answers hash and hole requests.
func (s *session) hashLoop(ctx context.Context) error {
	for {
		var m HashRequest
		select {
		case m = <-s.hashes:
		case request := <-s.holes:
			if err := s.answerHoles(request); err != nil {
				return err
			}
			continue
		case <-ctx.Done():
			return nil
		}
		disk := s.disks[m.Disk]
		reply := HashReply{ID: m.ID, Sums: make([]byte, 0, int(m.Count)*len(undo.ContentHash{}))}
		for i := range int64(m.Count) {
			off := m.Offset + i*chunkSize
			sum, err := disk.Hash(off, min(chunkSize, disk.Size()-off))
			if err != nil {
				return err
			}
			reply.Sums = append(reply.Sums, sum[:]...)
		}
		if err := s.stream.Send(wire.FrameKind(KindHashReply), &reply); err != nil {
			return fmt.Errorf("send hashes to the owner: %w", err)
		}
	}
}

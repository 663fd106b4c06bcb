package offsite

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"github.com/klauspost/compress/zstd"
	"github.com/vmihailenco/msgpack/v5"
	"golang.org/x/time/rate"

	"vmctl/ha/wire"
	"vmctl/node/model"
	"vmctl/node/protocol"
	"vmctl/snapshot/repository"
)

const (
	// Heartbeat is the longest time between two statuses.
	Heartbeat = 5 * time.Second
	// silenceLimit ends a connection on which nothing arrives.
	silenceLimit = 3 * Heartbeat

	maxMessageSize = 4 << 20
	// flushSize keeps a compressed block within about one TLS record, because a cut loses the block that it splits.
	flushSize         = 12 << 10
	compressionWindow = 512 << 10
)

// ErrDisconnected marks the errors of a connection, as opposed to those that the other site reports.
var ErrDisconnected = errors.New("the connection is lost")

// Refusal is an error that the other site has reported.
type Refusal struct{ Reason *model.Error }

func (r Refusal) Error() string { return r.Reason.Message }

// Session is a connection between two sites, about one guest.
type Session struct {
	line    *line
	ctx     context.Context
	end     context.CancelCauseFunc
	decoder *zstd.Decoder
	reader  sync.WaitGroup

	writeMu   sync.Mutex
	encoder   *zstd.Encoder
	unflushed int

	theirs   atomic.Pointer[Status]
	onStatus func(Status)

	hasGreeted    atomic.Bool
	theirProtocol protocol.Number // from the greeting
	requests      chan message
	replies       chan message // a receiver's failure can follow a reply at once

	spares spareCache
}

// line limits the rate of a connection, and ends it after a silence.
type line struct {
	conn    io.ReadWriteCloser
	ctx     context.Context
	limiter *rate.Limiter
	silence *time.Timer
	heard   atomic.Pointer[time.Time]
	sent    atomic.Int64
}

func (l *line) Read(p []byte) (int, error) {
	l.silence.Reset(silenceLimit)
	defer l.silence.Stop()
	n, err := l.conn.Read(p)
	if n > 0 {
		l.heard.Store(new(time.Now()))
	}
	return n, err
}

func (l *line) Write(p []byte) (written int, err error) {
	for len(p) > written && err == nil {
		piece, n := p[written:min(len(p), written+l.limiter.Burst())], 0
		if err = l.limiter.WaitN(l.ctx, len(piece)); err == nil {
			n, err = l.conn.Write(piece)
		}
		written += n
	}
	l.sent.Add(int64(written))
	return written, err
}

// NewSession owns conn until Close. The dialing site calls SendStatus and then AwaitGreeting, and the other site the reverse.
func NewSession(ctx context.Context, conn io.ReadWriteCloser) *Session {
	s := &Session{requests: make(chan message, 16), replies: make(chan message, 2)}
	s.ctx, s.end = context.WithCancelCause(ctx)
	s.line = &line{conn: conn, ctx: s.ctx, limiter: rate.NewLimiter(rate.Inf, 2*flushSize)}
	s.line.silence = time.AfterFunc(silenceLimit, func() { _ = s.fail(fmt.Errorf("nothing has arrived for %v", silenceLimit)) })
	s.line.heard.Store(new(time.Now()))
	context.AfterFunc(s.ctx, func() { conn.Close() })
	// Constant options cannot be refused. Without concurrency, neither coder has a goroutine.
	s.encoder, _ = zstd.NewWriter(s.line, zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(compressionWindow),
		zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithLowerEncoderMem(true), zstd.WithEncoderCRC(false))
	s.decoder, _ = zstd.NewReader(s.line, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(compressionWindow), zstd.WithDecoderLowmem(true))
	return s
}

// Close ends the session, and waits for its goroutine.
func (s *Session) Close() {
	_ = s.fail(errors.New("this site has closed it"))
	s.reader.Wait()
	s.line.silence.Stop()
}

// fail ends the session, and returns the first reason.
func (s *Session) fail(reason error) error {
	s.end(fmt.Errorf("%w: %v", ErrDisconnected, reason))
	return s.Err()
}

// Done is closed when the session has ended.
func (s *Session) Done() <-chan struct{} { return s.ctx.Done() }

// Err returns why the session has ended, or nil. An HTTP server reports a cut by cancelling the context.
func (s *Session) Err() error {
	err := context.Cause(s.ctx)
	if err != nil && !errors.Is(err, ErrDisconnected) {
		return fmt.Errorf("%w: %v", ErrDisconnected, err)
	}
	return err
}

// LastHeard returns when anything last arrived.
func (s *Session) LastHeard() time.Time { return *s.line.heard.Load() }

// SentBytes returns how much this site has sent, after compression.
func (s *Session) SentBytes() int64 { return s.line.sent.Load() }

// SetRate limits what this site sends, in bytes per second. 0 lifts the limit.
func (s *Session) SetRate(limit int64) {
	if limit <= 0 {
		s.line.limiter.SetLimit(rate.Inf)
	} else {
		s.line.limiter.SetLimit(rate.Limit(limit))
	}
}

// Theirs returns the other site's last status. It is valid after AwaitGreeting.
func (s *Session) Theirs() Status { return *s.theirs.Load() }

// SendStatus sends this site's status.
func (s *Session) SendStatus(mine Status) error {
	m := message{Kind: kindStatus, Status: &mine}
	hasGreeted := s.hasGreeted.Swap(true)
	if !hasGreeted {
		m.Protocol = protocol.Current
		m.SiteGreetingFlags = protocol.OwnSiteGreetingFlags
	}
	return s.write(m)
}

// Refuse takes the place of the first status. It waits a moment, so that the reason arrives before the connection ends.
func (s *Session) Refuse(reason error) {
	if s.write(message{Kind: kindStatus, Error: model.AsError(reason)}) == nil {
		_, _ = s.read()
	}
}

// AwaitGreeting returns the other site's first status.
func (s *Session) AwaitGreeting() (Status, error) {
	switch m, err := s.read(); {
	case err != nil:
		return Status{}, err
	case m.Error != nil:
		return Status{}, Refusal{m.Error}
	case m.Kind != kindStatus || m.Status == nil:
		return Status{}, s.fail(errors.New("the other site has sent no status"))
	default:
		s.theirs.Store(m.Status)
		s.theirProtocol = protocol.OfSite(m.Protocol, m.SiteGreetingFlags)
		return *m.Status, nil
	}
}

// Listen begins to receive, after the greetings. onStatus is called with each later status, and must not block.
func (s *Session) Listen(onStatus func(Status)) {
	s.onStatus = onStatus
	s.reader.Go(func() {
		for s.dispatch() == nil {
		}
	})
}

func (s *Session) dispatch() error {
	m, err := s.read()
	switch {
	case err != nil:
	case m.Kind == kindStatus && m.Status != nil:
		s.theirs.Store(m.Status)
		s.onStatus(*m.Status)
	case m.Kind == kindReply:
		select {
		case s.replies <- m:
		default:
			return s.fail(errors.New("the other site has replied to no request"))
		}
	default:
		select {
		case s.requests <- m:
		case <-s.Done():
		}
	}
	return s.Err()
}

func (s *Session) read() (m message, _ error) {
	var header [4]byte
	if _, err := io.ReadFull(s.decoder, header[:]); err != nil {
		return m, s.fail(err)
	}
	size := binary.BigEndian.Uint32(header[:])
	if size > maxMessageSize {
		return m, s.fail(fmt.Errorf("a message has %d bytes, and the limit is %d", size, maxMessageSize))
	}
	data := make([]byte, size)
	_, err := io.ReadFull(s.decoder, data)
	if err == nil {
		err = wire.Decode(data, &m)
	}
	if err != nil {
		return m, s.fail(err)
	}
	return m, nil
}

func (s *Session) write(m message) error {
	data, err := msgpack.Marshal(&m)
	if err != nil {
		return s.fail(err)
	}
	s.writeMu.Lock()
	defer s.writeMu.Unlock()
	_, err = s.encoder.Write(append(binary.BigEndian.AppendUint32(make([]byte, 0, 4+len(data)), uint32(len(data))), data...))
	if s.unflushed += len(data); err == nil && (m.Kind != kindEdit || s.unflushed >= flushSize) {
		s.unflushed, err = 0, s.encoder.Flush()
	}
	if err != nil {
		return s.fail(err)
	}
	return nil
}

// call sends a request, and waits for its reply. Giving up ends the session, because the reply would be taken for the next one's.
func (s *Session) call(ctx context.Context, request message) (message, error) {
	defer context.AfterFunc(ctx, func() { _ = s.fail(context.Cause(ctx)) })()
	if err := s.write(request); err != nil {
		return message{}, err
	}
	select {
	case reply := <-s.replies:
		if reply.Error != nil {
			return reply, Refusal{reply.Error}
		}
		return reply, nil
	case <-s.Done():
		return message{}, s.Err()
	}
}

func (s *Session) reply(m message, err error) error {
	if err != nil {
		m = message{Error: model.AsError(err)}
	}
	m.Kind = kindReply
	return s.write(m)
}

// nextRequest also returns the requests that had arrived before the session ended.
func (s *Session) nextRequest() (message, error) {
	select {
	case m := <-s.requests:
		return m, nil
	case <-s.Done():
	}
	select {
	case m := <-s.requests:
		return m, nil
	default:
		return message{}, s.Err()
	}
}

// List asks for the points of the session's guest, or for the guests if it has none.
func (s *Session) List(ctx context.Context) (Listing, error) {
	reply, err := s.call(ctx, message{Kind: kindList})
	if err != nil || reply.Listing == nil {
		return Listing{}, err
	}
	return *reply.Listing, nil
}

// Read fills p from a point's disk.
func (s *Session) Read(ctx context.Context, point, disk string, p []byte, offset int64) error {
	for len(p) > 0 {
		length := min(len(p), MaxRead)
		reply, err := s.call(ctx, message{Kind: kindRead, Read: &ReadRequest{point, disk, offset, length}})
		if err != nil {
			return err
		}
		if copy(p, reply.Data) != length {
			return s.fail(fmt.Errorf("the other site has returned %d bytes instead of %d", len(reply.Data), length))
		}
		p, offset = p[length:], offset+int64(length)
	}
	return nil
}

// Handler answers the other site's requests. A nil function refuses them.
type Handler struct {
	// Offer stores a point by calling receive, and returns what the sender is told.
	Offer func(offer Offer, receive func(Inbox) (Point, error)) error
	List  func() (Listing, error)
	Read  func(request ReadRequest, p []byte) error
	// Spare returns an intact copy of a block, or repository.ErrNotFound.
	Spare func(repository.BlockRef) ([]byte, error)
}

// Serve answers requests until the session ends. What has arrived by then is still stored, unless ctx is done.
func (s *Session) Serve(ctx context.Context, h Handler) error {
	tooOld := s.theirProtocol.Check("the sending site")
	for {
		m, err := s.nextRequest()
		switch {
		case err != nil:
		case m.Kind == kindOffer && tooOld != nil:
			err = s.reply(message{}, tooOld)
		case m.Kind == kindOffer && m.Offer != nil && h.Offer != nil:
			t := transfer{session: s, offer: *m.Offer}
			err = t.conclude(h.Offer(t.offer, func(inbox Inbox) (Point, error) { return t.receive(ctx, inbox) }))
		case m.Kind == kindList && h.List != nil:
			listing, failure := h.List()
			err = s.reply(message{Listing: &listing}, failure)
		case m.Kind == kindSpare && m.Spare != nil && h.Spare != nil:
			err = s.reply(h.findSpares(m))
		case m.Kind == kindRead && m.Read != nil && h.Read != nil && m.Read.Length >= 0 && m.Read.Length <= MaxRead:
			data := make([]byte, m.Read.Length)
			err = s.reply(message{Data: data}, h.Read(*m.Read, data))
		default:
			err = s.reply(message{}, fmt.Errorf("this site does not answer a request of kind %d; upgrade its vmctl", m.Kind))
		}
		if err != nil {
			return err
		}
	}
}

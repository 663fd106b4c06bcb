package lease

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/snapshot/wire"
)

// Purpose identifies the connections that carry the lease protocol. They carry nothing else, so
// that bulk data cannot delay a renewal.
const Purpose = "lease"

const (
	// peerTimeout closes a silent lease connection. It spans five heartbeats, and leaves time to
	// reconnect before the lease expires.
	silence = time.Second
	// witnessTimeout is the equivalent for the link to a witness, which an idle node contacts every
	// third of a lease. A heartbeat that is two ticks late must not close the link, and a new link
	// must still be up before the lease expires.
	witnessSilence = 1300 * time.Millisecond
	// minLinkTimeout spans three heartbeats at the shortest lease duration.
	shortestSilence = 300 * time.Millisecond
	redialPause     = 100 * time.Millisecond
	// maxRedialDelay caps the backoff while a target is unreachable. The backoff keeps a thousand
	// clusters from overwhelming a witness that has just come back.
	longestPause = 400 * time.Millisecond
	linkIdle     = 30 * time.Second
	linkQueue    = 32
	// maxMessageAge is how long a message may wait for its link. An older message would be
	// misleading and is dropped.
	stale = 500 * time.Millisecond
)

// errLeaseTimeChanged closes a connection whose timeouts were set for a different lease duration.
var errLength = errors.New("leases have another length")

// Links carries the lease protocol's messages. Sending never blocks: a message is dropped if its
// queue is full or its link is down, which the protocol tolerates.
type Links struct {
	dial    func(ctx context.Context, to ha.NodeID) (*wire.Conn, error)
	deliver func(ha.Message)
	status  func(to ha.NodeID, up bool)
	log     *slog.Logger
	ctx     context.Context // closes the outgoing links when done

	// LeaseTime returns the lease duration. If it is nil, the default applies. It must be set
	// before the first Send.
	Length func() time.Duration

	tasks sync.WaitGroup

	mu       sync.Mutex
	ended    bool // no new links may be opened
	outgoing map[ha.NodeID]*outlet
	incoming map[ha.NodeID]*outlet
}

// NewLinks returns a Links. dial connects to a target. deliver receives every message, and status
// is called when an outgoing link comes up or goes down. Neither may block. A witness only answers,
// and passes nil for dial and status. The links close when ctx is done; use Wait to wait for that.
func New(ctx context.Context, dial func(context.Context, ha.NodeID) (*wire.Conn, error),
	deliver func(ha.Message), status func(ha.NodeID, bool), log *slog.Logger) *Links {
	return &Links{
		ctx: ctx, dial: dial, deliver: deliver, status: status, log: log,
		outgoing: map[ha.NodeID]*outlet{}, incoming: map[ha.NodeID]*outlet{},
	}
}

// Wait blocks until the context is done and all outgoing links have closed.
func (l *Links) Wait() {
	<-l.ctx.Done()
	l.mu.Lock()
	l.ended = true
	l.mu.Unlock()
	l.tasks.Wait()
}

// sendQueue holds the outgoing messages for one target.
type outlet struct {
	queue  chan queued
	used   time.Time
	dialed bool // this side dials the connections
}

type queued struct {
	message ha.Message
	at      time.Time
}

func newOutlet() *outlet { return &outlet{queue: make(chan queued, linkQueue), used: time.Now()} }

// Send queues a message for its target. A request opens a link if there is none. A reply uses the
// target's incoming connection and is dropped if there is none.
func (l *Links) Send(to ha.NodeID, message ha.Message) {
	l.mu.Lock()
	defer l.mu.Unlock()
	table := l.outgoing
	if isReply(message) {
		table = l.incoming
	}
	out := table[to]
	if out == nil {
		if isReply(message) || l.ended || l.dial == nil {
			return
		}
		out = newOutlet()
		out.dialed = true
		l.outgoing[to] = out
		l.tasks.Go(func() { l.keepUp(to, out) })
	}
	out.used = time.Now()
	select {
	case out.queue <- queued{message, out.used}:
	default:
	}
}

// maintainLink keeps a link to a target connected for as long as messages are sent to it.
func (l *Links) keepUp(to ha.NodeID, out *outlet) {
	defer func() {
		l.mu.Lock()
		delete(l.outgoing, to)
		l.mu.Unlock()
	}()
	var last string
	pause := redialPause
	for l.ctx.Err() == nil && !l.idle(out) {
		conn, err := l.dial(l.ctx, to)
		if err == nil {
			last, pause = "", redialPause
			l.hurry(conn)
			l.status(to, true)
			err = l.carry(conn, to, out)
			l.status(to, false)
		}
		if l.ctx.Err() != nil {
			return
		}
		if text := err.Error(); text != last {
			l.log.Info("the lease connection is down", "to", to, "error", text)
			last = text
		}
		select {
		case <-time.After(pause/2 + rand.N(pause)): // jitter keeps nodes from redialing in lockstep
		case <-l.ctx.Done():
		}
		pause = min(2*pause, longestPause, l.length()/5)
		drain(out.queue)
	}
}

func (l *Links) length() time.Duration {
	if l.Length == nil {
		return ha.DefaultTiming().Lease
	}
	return l.Length()
}

// scaleTimeouts shortens a connection's timeouts for short leases, so that a dead connection is
// detected before the lease expires.
func (l *Links) hurry(conn *wire.Conn) {
	if usual := ha.DefaultTiming().Lease; l.length() < usual {
		read, _ := conn.Timeouts()
		bound := max(read*l.length()/usual, shortestSilence)
		conn.SetTimeouts(bound, bound)
	}
}

func (l *Links) idle(out *outlet) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return time.Since(out.used) > linkIdle
}

// drain discards the messages that were queued while a link was down, because a late heartbeat is
// misleading.
func drain(queue chan queued) {
	for {
		select {
		case <-queue:
		default:
			return
		}
	}
}

// runConn serves one connection until it fails. It writes in the calling goroutine and reads in a
// second one.
func (l *Links) carry(conn *wire.Conn, from ha.NodeID, out *outlet) error {
	ctx, cancel := context.WithCancelCause(l.ctx)
	defer cancel(nil)
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	defer stop()
	var reader sync.WaitGroup
	defer reader.Wait()
	defer conn.Close()
	in, form, length := NewDecoder(from), Encoder{}, l.length()
	reader.Go(func() {
		for {
			kind, body, err := conn.Receive()
			if err != nil {
				cancel(err)
				return
			}
			message, err := in.Message(kind, body)
			if err != nil {
				cancel(err)
				return
			}
			l.deliver(message)
		}
	})
	for {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case next := <-out.queue:
			if out.dialed && l.length() != length {
				return errLength
			}
			if time.Since(next.at) > stale {
				continue
			}
			kind, body, err := form.Frame(next.message)
			if err != nil {
				return err
			}
			if err := conn.Send(kind, body); err != nil {
				return err
			}
		}
	}
}

// Options returns the wire options for a lease connection between nodes. Either side closes the
// connection if it cannot read or write for peerTimeout. The read buffer is small, because the
// frames are.
func Options() wire.Options {
	return wire.Options{MaxFrame: 1 << 20, Buffer: 4 << 10, ReadTimeout: silence, WriteTimeout: silence}
}

// WitnessOptions returns the wire options for a lease connection to a witness.
func WitnessOptions() wire.Options {
	opts := Options()
	opts.ReadTimeout, opts.WriteTimeout = witnessSilence, witnessSilence
	return opts
}

// Serve handles an incoming lease connection. It is a transport.Handler.
func (l *Links) Serve(_ context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(silence, silence)
	from, out := ha.NodeID(hello.Node), newOutlet()
	l.mu.Lock()
	l.incoming[from] = out
	l.mu.Unlock()
	err := l.carry(conn, from, out)
	l.mu.Lock()
	if l.incoming[from] == out {
		delete(l.incoming, from)
	}
	l.mu.Unlock()
	l.log.Debug("lease connection ended", "from", from, "error", err)
}

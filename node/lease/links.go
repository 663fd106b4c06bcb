package lease

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/vm/wait"
)

// ConnectionPurpose is the connection type, sent in the handshake, of connections that carry the lease
// protocol. They carry nothing else, so that bulk data cannot delay a lease renewal.
const ConnectionPurpose = "lease"

const (
	// peerTimeout is how long a lease connection to a partner may be silent before it is closed. It
	// spans five heartbeats, and leaves time to reconnect before the lease expires.
	peerTimeout = time.Second
	// witnessTimeout is how long a lease connection to a third vote may be silent before it is closed.
	// It exceeds the interval between heartbeats to the third vote (a third of a lease) plus two late
	// ticks, yet leaves time to reconnect before the lease expires.
	witnessTimeout = 1300 * time.Millisecond
	// minLinkTimeout is the lower limit for a connection's timeout. It spans three heartbeats at
	// the shortest lease duration.
	minLinkTimeout = 300 * time.Millisecond
	minRedialDelay = 100 * time.Millisecond
	// maxRedialDelay caps the backoff while a target is unreachable. The backoff keeps a thousand
	// clusters from overwhelming a witness that has just come back.
	maxRedialDelay = 400 * time.Millisecond
	// linkIdleTimeout is how long a broken link is redialed after its last message. A link in use has
	// at least one message a second.
	linkIdleTimeout = 2 * time.Second
	sendQueueSize   = 32
	// maxMessageAge is how long a message may wait to be sent. An older message is dropped, because
	// the receiver would take it for current.
	maxMessageAge = 500 * time.Millisecond
)

// errLeaseTimeChanged closes a connection whose timeouts were set for a different lease duration.
var errLeaseTimeChanged = errors.New("the lease duration has changed")

// A Dialer connects this node to other voters.
type Dialer interface {
	// PathCount returns the number of paths to a voter.
	PathCount(to ha.NodeID) int
	// DialVoter connects to a partner, or to the third vote of the pair with that partner.
	DialVoter(ctx context.Context, partner, to ha.NodeID, path int) (*wire.Conn, error)
}

// An Endpoint is the local end of a node's links. Its methods must not wait for the network.
type Endpoint interface {
	// Deliver receives a message from a partner, or from the third vote of the pair with that partner.
	Deliver(partner ha.NodeID, m ha.Message)
	// LinkChanged reports that an outgoing connection has come up or gone down.
	LinkChanged(partner, to ha.NodeID, path int, up bool)
	// LeaseDuration returns the current lease duration, on which the links' timeouts depend.
	LeaseDuration() time.Duration
}

// Links holds the connections that carry the lease protocol's messages between this node and the
// other voters of each of its pairs: the partner and the third vote. Two pairs with the same third
// vote have separate connections to it. If there are several paths to a partner, every message is
// sent on all of them, and the protocol discards the duplicates. Sending never blocks: a message is
// dropped if its queue is full or its connection is down, which the protocol tolerates.
type Links struct {
	ctx      context.Context // closes the links when done
	dialer   Dialer
	endpoint Endpoint
	log      *slog.Logger
	tasks    sync.WaitGroup

	mu       sync.Mutex
	closed   bool // no new links may be opened
	outgoing map[link]*sendQueue
	incoming map[voter][]*sendQueue
}

// voter identifies the remote end of a connection: the partner itself, or the third vote of the
// pair with that partner.
type voter struct{ partner, id ha.NodeID }

// link identifies an outgoing connection: the voter, and the index of the path to it.
type link struct {
	to   voter
	path int
}

// NewLinks returns a node's lease connections, none of which is open yet. They close in the
// background when ctx is done.
func NewLinks(ctx context.Context, dialer Dialer, endpoint Endpoint, log *slog.Logger) *Links {
	return &Links{
		ctx: ctx, dialer: dialer, endpoint: endpoint, log: log,
		outgoing: map[link]*sendQueue{}, incoming: map[voter][]*sendQueue{},
	}
}

// WaitClosed blocks until the context is done and all outgoing links have closed.
func (l *Links) WaitClosed() {
	<-l.ctx.Done()
	l.mu.Lock()
	l.closed = true
	l.mu.Unlock()
	l.tasks.Wait()
}

// sendQueue holds the outgoing messages for one target.
type sendQueue struct {
	queue  chan queuedMessage
	used   time.Time
	dialed bool // this side dials the connections
}

type queuedMessage struct {
	message ha.Message
	at      time.Time
}

func newSendQueue() *sendQueue {
	return &sendQueue{queue: make(chan queuedMessage, sendQueueSize), used: time.Now()}
}

// push queues a message, unless the queue is full. The caller must hold Links.mu.
func (q *sendQueue) push(message ha.Message) {
	q.used = time.Now()
	select {
	case q.queue <- queuedMessage{message, q.used}:
	default:
	}
}

// Send queues a message for a partner, or for the third vote of the pair with that partner. A request
// goes over the outgoing connections, which Send opens if necessary. A reply goes over the
// connections that the recipient opened, and is dropped if there are none.
func (l *Links) Send(partner, to ha.NodeID, message ha.Message) {
	recipient, paths := voter{partner, to}, l.dialer.PathCount(to)
	l.mu.Lock()
	defer l.mu.Unlock()
	if isReply(message) {
		for _, out := range l.incoming[recipient] {
			out.push(message)
		}
		return
	}
	for path := range paths {
		target := link{recipient, path}
		out := l.outgoing[target]
		if out == nil {
			if l.closed {
				return
			}
			out = newSendQueue()
			out.dialed = true
			l.outgoing[target] = out
			l.tasks.Go(func() { l.maintainLink(target, out) })
		}
		out.push(message)
	}
}

// maintainLink keeps a connection to a voter open, and redials after failures. It
// returns when no message has been sent for linkIdleTimeout.
func (l *Links) maintainLink(target link, out *sendQueue) {
	partner, to, path := target.to.partner, target.to.id, target.path
	defer func() {
		l.mu.Lock()
		delete(l.outgoing, target)
		l.mu.Unlock()
	}()
	var last string
	delay := minRedialDelay
	for l.ctx.Err() == nil && !l.isIdle(out) {
		conn, err := l.dialer.DialVoter(l.ctx, partner, to, path)
		if err == nil {
			last, delay = "", minRedialDelay
			l.scaleTimeouts(conn)
			l.endpoint.LinkChanged(partner, to, path, true)
			err = l.runConn(conn, target.to, out)
			l.endpoint.LinkChanged(partner, to, path, false)
		}
		if l.ctx.Err() != nil {
			return
		}
		if text := err.Error(); text != last {
			l.log.Info("the lease connection is down", "to", to, "path", path, "error", text)
			last = text
		}
		wait.Sleep(l.ctx, delay/2+rand.N(delay)) // jitter keeps nodes from redialing in lockstep
		delay = min(2*delay, maxRedialDelay, l.endpoint.LeaseDuration()/5)
		drain(out.queue)
	}
}

// scaleTimeouts shortens a connection's timeouts for short leases, so that a dead connection is
// detected before the lease expires.
func (l *Links) scaleTimeouts(conn *wire.Conn) {
	if lease, defaultLease := l.endpoint.LeaseDuration(), ha.DefaultLeaseTiming().Lease; lease < defaultLease {
		read, _ := conn.Timeouts()
		timeout := max(read*lease/defaultLease, minLinkTimeout)
		conn.SetTimeouts(timeout, timeout)
	}
}

func (l *Links) isIdle(out *sendQueue) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return time.Since(out.used) > linkIdleTimeout
}

// drain discards the messages that were queued while a link was down, because a late heartbeat is
// misleading.
func drain(queue chan queuedMessage) {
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
func (l *Links) runConn(conn *wire.Conn, from voter, out *sendQueue) error {
	ctx, cancel := context.WithCancelCause(l.ctx)
	defer cancel(nil)
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	defer stop()
	var reader sync.WaitGroup
	defer reader.Wait()
	defer conn.Close()
	decoder, encoder, leaseTime := NewDecoder(from.id), Encoder{Progress: conn.Progress}, l.endpoint.LeaseDuration()
	decoder.Progress = conn.Progress
	reader.Go(func() {
		for {
			kind, body, err := conn.Receive()
			if err != nil {
				cancel(err)
				return
			}
			message, err := decoder.DecodeFrame(kind, body)
			if err != nil {
				cancel(err)
				return
			}
			if message != nil {
				l.endpoint.Deliver(from.partner, message)
			}
		}
	})
	for {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case next := <-out.queue:
			if out.dialed && l.endpoint.LeaseDuration() != leaseTime {
				return errLeaseTimeChanged
			}
			if time.Since(next.at) > maxMessageAge {
				continue
			}
			if pulse, isDue := encoder.NewPulse(); isDue {
				if err := conn.Send(KindPulse, pulse); err != nil {
					return err
				}
			}
			kind, body, err := encoder.EncodeFrame(next.message)
			if err != nil {
				return err
			}
			if err := conn.Send(kind, body); err != nil {
				return err
			}
		}
	}
}

// ConnOptions returns the wire options for a lease connection between nodes. Either side closes the
// connection if it cannot read or write for peerTimeout. The read buffer is small, because the
// frames are.
func ConnOptions() wire.Options {
	return wire.Options{MaxFrame: 1 << 20, ReadBufferSize: 4 << 10, ReadTimeout: peerTimeout, WriteTimeout: peerTimeout}
}

// WitnessConnOptions returns the wire options for a lease connection to a third vote.
func WitnessConnOptions() wire.Options {
	opts := ConnOptions()
	opts.ReadTimeout, opts.WriteTimeout = witnessTimeout, witnessTimeout
	return opts
}

// Serve handles a partner's incoming lease connection. It is a transport.ConnHandler.
func (l *Links) Serve(_ context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(peerTimeout, peerTimeout)
	partner := ha.NodeID(hello.Node)
	from, out := voter{partner, partner}, newSendQueue()
	l.mu.Lock()
	l.incoming[from] = append(l.incoming[from], out)
	l.mu.Unlock()
	err := l.runConn(conn, from, out)
	l.mu.Lock()
	if l.incoming[from] = slices.DeleteFunc(l.incoming[from], func(q *sendQueue) bool { return q == out }); len(l.incoming[from]) == 0 {
		delete(l.incoming, from)
	}
	l.mu.Unlock()
	l.log.Debug("lease connection ended", "from", partner, "error", err)
}

package witness

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/ha"
	"vmctl/node/transport/record"
	"vmctl/snapshot/wire"
	"vmctl/vm/guard"
)

// loop is the event loop. It owns every lease connection and steps every cluster's core in one
// goroutine, so a thousand idle clusters need no stacks or buffers. The loop never blocks on the
// disk: a cluster with actions to persist waits for the writer while the other clusters continue.
type loop struct {
	log       *slog.Logger
	epollFD   int
	wakeFD    int // eventfd through which other goroutines wake the loop
	links     map[int]*link
	scratch   []byte
	plain     []byte
	out       []byte
	buffered  int // bytes buffered by all links
	lastSweep time.Time
	changed   bool // a connection was opened or closed since the last sweep
	idleCount int  // consecutive idle sweeps
	trim      func(first bool)

	writer  *writer
	queue   []*cluster // clusters with actions to persist
	failing bool
	fatal   error

	mu       sync.Mutex
	incoming []*link
	stopped  bool
}

func newLoop(w *writer, log *slog.Logger) (*loop, error) {
	epollFD, err := unix.EpollCreate1(unix.EPOLL_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("create the epoll instance: %w", err)
	}
	wakeFD, err := unix.Eventfd(0, unix.EFD_CLOEXEC|unix.EFD_NONBLOCK)
	if err == nil {
		err = unix.EpollCtl(epollFD, unix.EPOLL_CTL_ADD, wakeFD, &unix.EpollEvent{Events: unix.EPOLLIN, Fd: int32(wakeFD)})
	}
	if err != nil {
		return nil, fmt.Errorf("create the event loop's eventfd: %w", err)
	}
	return &loop{
		log: log, epollFD: epollFD, wakeFD: wakeFD, writer: w, links: map[int]*link{},
		scratch: make([]byte, record.MaxRecord+smallReadSize),
	}, nil
}

// wake interrupts the loop's epoll wait.
func (p *loop) wake() { _, _ = unix.Write(p.wakeFD, []byte{1, 0, 0, 0, 0, 0, 0, 0}) }

// add passes a new link to the loop. It may be called from any goroutine.
func (p *loop) add(l *link) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.stopped {
		_ = unix.Close(l.fd)
		return
	}
	p.incoming = append(p.incoming, l)
	p.wake()
}

// run serves the links until ctx is done or the store fails permanently. It closes all sockets
// before it returns.
func (p *loop) run(ctx context.Context) error {
	defer p.closeLinks()
	stop := context.AfterFunc(ctx, p.wake)
	defer stop()
	events := make([]unix.EpollEvent, 128)
	for ctx.Err() == nil && p.fatal == nil {
		n, err := unix.EpollWait(p.epollFD, events, 1000)
		if err != nil && err != unix.EINTR {
			return fmt.Errorf("wait for connections: %w", err)
		}
		for _, event := range events[:max(n, 0)] {
			if int(event.Fd) == p.wakeFD {
				_, _ = unix.Read(p.wakeFD, p.scratch[:8])
			} else if l := p.links[int(event.Fd)]; l != nil {
				p.handleEvents(l, event.Events)
			}
		}
		p.registerNewLinks()
		p.finishBatch()
		if len(p.queue) > 0 && p.writer.trySubmit(p.queue) {
			p.queue = nil
		}
		p.sweep(time.Now())
	}
	return p.fatal
}

func (p *loop) closeLinks() {
	p.mu.Lock()
	p.stopped = true
	for _, l := range p.incoming {
		_ = unix.Close(l.fd)
	}
	p.incoming = nil
	p.mu.Unlock()
	for _, l := range p.links {
		_ = unix.Close(l.fd)
	}
}

// close releases the loop's own descriptors. It must be called after the last call to wake.
func (p *loop) close() error { return errors.Join(unix.Close(p.wakeFD), unix.Close(p.epollFD)) }

// registerNewLinks adds the links queued by add to epoll. A node's new link replaces its previous
// one.
func (p *loop) registerNewLinks() {
	p.mu.Lock()
	incoming := p.incoming
	p.incoming = nil
	p.mu.Unlock()
	for _, l := range incoming {
		c := l.cluster
		for _, older := range c.links {
			if older.node == l.node {
				p.drop(older, errors.New("the node opened a new connection"))
				break
			}
		}
		if len(c.links) >= maxLinks {
			_ = unix.Close(l.fd)
			p.log.Warn("connection refused", "cluster", c.name, "node", l.node, "error", fmt.Errorf("%d connections: %w", len(c.links), errLimit))
			continue
		}
		l.epollEvents = unix.EPOLLIN
		if err := unix.EpollCtl(p.epollFD, unix.EPOLL_CTL_ADD, l.fd, &unix.EpollEvent{Events: l.epollEvents, Fd: int32(l.fd)}); err != nil {
			_ = unix.Close(l.fd)
			p.log.Warn("connection refused", "cluster", c.name, "node", l.node, "error", err)
			continue
		}
		p.links[l.fd] = l
		c.links = append(c.links, l)
		p.changed = true
	}
}

// drop closes a link and removes it from the loop.
func (p *loop) drop(l *link, reason error) {
	if l.closed {
		return
	}
	l.closed = true
	p.buffered -= l.accounted
	delete(p.links, l.fd)
	l.cluster.removeLink(l)
	// Deregister explicitly. While Go still holds a duplicate of the descriptor, closing it would
	// leave epoll reporting events for a number that may have been reused.
	_ = unix.EpollCtl(p.epollFD, unix.EPOLL_CTL_DEL, l.fd, nil)
	_ = unix.Close(l.fd)
	p.changed = true
	level := slog.LevelDebug
	if errors.Is(reason, errLimit) || errors.Is(reason, wire.ErrMalformed) {
		level = slog.LevelWarn
	}
	p.log.Log(context.Background(), level, "lease connection ended", "cluster", l.cluster.name, "node", l.node, "error", reason)
}

// withLink runs work, then updates the buffer accounting and the link's epoll events. It drops the
// link on error, and drops the largest link if maxBuffered is exceeded.
func (p *loop) withLink(l *link, work func() error) {
	err := work()
	if l.closed {
		return
	}
	p.buffered += l.buffered() - l.accounted
	l.accounted = l.buffered()
	if err == nil {
		err = p.updateEpoll(l)
	}
	if err != nil {
		p.drop(l, err)
	}
	if p.buffered > maxBuffered {
		p.drop(p.largestLink(), fmt.Errorf("incomplete messages of %d bytes in total: %w", p.buffered, errLimit))
	}
}

func (p *loop) updateEpoll(l *link) error {
	want := uint32(unix.EPOLLIN)
	switch {
	case l.unsent != nil:
		want = unix.EPOLLOUT // backpressure: stop reading until the node reads
	case l.cluster.pending != nil:
		want = 0
	}
	if want == l.epollEvents {
		return nil
	}
	l.epollEvents = want
	return unix.EpollCtl(p.epollFD, unix.EPOLL_CTL_MOD, l.fd, &unix.EpollEvent{Events: want, Fd: int32(l.fd)})
}

// handleEvents writes to or reads from a link that epoll reported as ready.
func (p *loop) handleEvents(l *link, events uint32) {
	if events&(unix.EPOLLERR|unix.EPOLLHUP) != 0 {
		p.drop(l, record.ErrClosed)
		return
	}
	p.withLink(l, func() error {
		if l.unsent != nil {
			if err := l.write(l.unsent); err != nil || l.unsent != nil {
				return err
			}
			return p.processFrames(l, l.plaintext)
		}
		if l.cluster.pending != nil {
			return nil
		}
		plain, err := l.receive(p.scratch, append(p.plain[:0], l.plaintext...))
		if err != nil {
			return err
		}
		p.plain = plain[:0]
		if cap(plain) > 1<<16 {
			p.plain = nil
		}
		return p.processFrames(l, plain)
	})
}

// processFrames steps the core with each complete message in plain. It stops when the core has
// actions to persist or the link has unsent data, and buffers the remainder.
func (p *loop) processFrames(l *link, plain []byte) error {
	for l.cluster.pending == nil && !l.closed && l.unsent == nil {
		size, kind, body, err := wire.CutFrame(plain, maxFrame)
		if err != nil {
			return err
		}
		if size == 0 {
			break
		}
		if l.frames++; l.frames > maxMessageRate {
			return fmt.Errorf("more than %d messages a second: %w", maxMessageRate, errLimit)
		}
		message, err := l.decoder.Message(kind, body)
		if err == nil {
			err = l.cluster.checkLimits(message)
		}
		if err != nil {
			return err
		}
		l.lastSeen = ha.Time(guard.Now())
		plain = plain[size:]
		p.step(l.cluster, ha.Received{Message: message})
	}
	l.plaintext = saveRemainder(nil, plain)
	return nil
}

// step feeds one event to a cluster's core. If any resulting action must be persisted, the cluster
// is queued for the writer and the other actions wait for the write.
func (p *loop) step(c *cluster, event ha.Event) {
	actions := c.core.Step(ha.Time(guard.Now()), event)
	if countDurable(actions) > 0 {
		c.pending = actions
		p.queue = append(p.queue, c)
		return
	}
	p.execute(c, actions)
}

func (p *loop) execute(c *cluster, actions []ha.Action) {
	for _, action := range actions {
		switch a := action.(type) {
		case ha.Send:
			if l := c.linkTo(a.To); l != nil {
				p.withLink(l, func() error { return l.send(a.Message, &p.out) })
			}
		case ha.Note:
			p.log.Info("vote", "cluster", c.name, "guest", a.Guest, "verdict", a.Verdict, "reason", a.Reason)
		case ha.Alarm:
			p.log.Debug("alarm", "cluster", c.name, "kind", a.Kind, "on", a.On, "text", a.Text)
		}
	}
}

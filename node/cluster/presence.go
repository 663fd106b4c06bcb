package cluster

import (
	"context"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/task"
	"vmctl/vm/wait"
)

// ConnPurposePresence identifies the connections on which the nodes of a grown cluster show each
// other that they are up. Lease heartbeats flow only between nodes that share a guest.
const ConnPurposePresence = "presence"

const (
	kindPing     wire.FrameKind = 16
	pingInterval                = 800 * time.Millisecond
	pingTimeout                 = 1500 * time.Millisecond
	redialDelay                 = 200 * time.Millisecond
)

// absenceThreshold equals the failover delay at the default lease length.
var absenceThreshold = ha.DefaultLeaseTiming().LeaseExpiryWait()

// Presence records when each other node was last heard from. It informs placement and display, but
// never a failover. It is safe for concurrent use.
type Presence struct {
	self    string
	started time.Time

	contacts sync.Map // *contactTracker by node
}

// NewPresence returns a Presence that has heard from no node yet.
func NewPresence(self string) *Presence { return &Presence{self: self, started: time.Now()} }

// Uptime returns for how long this agent has listened for the other nodes.
func (p *Presence) Uptime() time.Duration { return time.Since(p.started) }

// LastSeen returns when the last message from a node arrived, or the zero Time.
func (p *Presence) LastSeen(node string) time.Time { return p.Of(node).LastSeen() }

// Of returns the tracker of a node.
func (p *Presence) Of(node string) *contactTracker {
	tracker, ok := p.contacts.Load(node)
	if !ok {
		tracker, _ = p.contacts.LoadOrStore(node, new(contactTracker))
	}
	return tracker.(*contactTracker)
}

// MarkSeen records that a message from a node has arrived.
func (p *Peers) MarkSeen(node string) {
	wasPresent := p.Presence.IsPresent(node)
	if p.Presence.Of(node).MarkSeen(time.Now()); !wasPresent {
		p.Syncer.TriggerSyncWith(node)
	}
}

// IsPresent reports whether a node was heard from recently.
func (p *Presence) IsPresent(node string) bool {
	return time.Since(p.Of(node).LastSeen()) <= absenceThreshold
}

// Silence returns 0 for a node that is present. Otherwise it returns the time since the node was last
// heard from, or since this agent has started.
func (p *Presence) Silence(node string) time.Duration {
	switch last := p.Of(node).LastSeen(); {
	case node == p.self || p.IsPresent(node):
		return 0
	case last.IsZero():
		return p.Uptime()
	default:
		return time.Since(last)
	}
}

// RunPresence pings the members of a grown cluster until ctx is done. Of two nodes, the one with the lower name dials.
func (p *Peers) RunPresence(ctx context.Context) {
	task.ForEachOn(ctx, p.Members.Changed, func() (nodes []string) {
		for _, node := range p.Members.Peers() {
			if node > p.Members.self && p.Members.IsGrown() {
				nodes = append(nodes, node)
			}
		}
		return nodes
	}, func(ctx context.Context, node string) {
		for ; ctx.Err() == nil; wait.Sleep(ctx, redialDelay) {
			p.ping(ctx, node)
		}
	})
}

func (p *Peers) ping(ctx context.Context, node string) {
	conn, err := p.Members.Dial(ctx, node, ConnPurposePresence, "", wire.Options{ReadBufferSize: 256, ReadTimeout: pingTimeout, WriteTimeout: pingTimeout})
	if err != nil {
		return
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	for ; conn.Send(kindPing, nil) == nil; wait.Sleep(ctx, pingInterval) {
		if _, _, err := conn.Receive(); err != nil {
			return
		}
		p.MarkSeen(node)
	}
}

// ServePresence answers a node's pings. It is a transport.ConnHandler.
func (p *Peers) ServePresence(_ context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(pingInterval+pingTimeout, pingTimeout)
	for p.Members.CheckIsMember(hello.Node) == nil {
		if _, _, err := conn.Receive(); err != nil {
			return
		}
		if p.MarkSeen(hello.Node); conn.Send(kindPing, nil) != nil {
			return
		}
	}
}

// contactTracker records when a node's last message arrived, and when the node last went
// silent. Silence reveals a dead node much sooner than a broken TCP connection does.
type contactTracker struct {
	mu                sync.Mutex
	last, lastSilence time.Time
}

// silenceThreshold is how long no message may arrive before the node counts as silent. It is longer
// than the interval between two heartbeats.
const silenceThreshold = time.Second

// MarkSeen records that a message from the node arrived at now.
func (c *contactTracker) MarkSeen(now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isSilent(now) {
		c.lastSilence = c.last
	}
	c.last = now
}

// LastSeen returns when the node's last message arrived, or the zero Time if none has.
func (c *contactTracker) LastSeen() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.last
}

// isSilent reports whether the node's last message is older than silenceThreshold. The caller must
// hold c.mu.
func (c *contactTracker) isSilent(now time.Time) bool {
	return !c.last.IsZero() && now.Sub(c.last) > silenceThreshold
}

// LastContactLossTime returns when messages from the node last stopped arriving, whether or not
// they have resumed since. It returns the zero Time if they have never stopped.
func (c *contactTracker) LastContactLossTime(now time.Time) time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isSilent(now) {
		return c.last
	}
	return c.lastSilence
}

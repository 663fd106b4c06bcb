package vote

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"vmctl/ha"
)

// Limits keeps a broken or hostile cluster from affecting the others at a witness. Normal nodes stay
// far below the limits.
type Limits struct {
	// Links limits the concurrent connections. Each node has only one, which its next one replaces. 0 disables both rules.
	Links       int
	MessageRate int // messages per second and connection; 0 is unlimited
	Elements    int // elements of one list in a message
	Nodes       int // distinct node names since the voter's start
	Guests      int // stored records; also limits the claims that the state machines remember
}

// grownLimits applies to each grown cluster.
var grownLimits = Limits{Elements: maxSeats, Nodes: 2 * maxPairs, Guests: maxSeats}

const (
	maxPairs    = 512  // in a grown cluster
	maxSeats    = 4096 // in a grown cluster
	maxExpelled = 4096 // in a grown cluster

	maxIDLength = 128     // bytes in a guest or node ID
	maxFrame    = 1 << 20 // bytes in one message
	maxBuffered = 4 << 20 // bytes of incomplete messages across all clusters

	// linkTimeout is how long a connection may deliver no message before it is dropped. It also
	// catches a node that stops reading, because the voter reads no further message until it has
	// sent the reply to the last one.
	linkTimeout = 5 * time.Second
)

var errLimit = errors.New("the voter's per-cluster limit is exceeded")

// limiter tracks what one cluster uses of its Limits. Its maps are allocated on demand, because most
// clusters never fail over.
type limiter struct {
	Limits

	// The state machines have an entry for each of these. The cluster's lock guards them.
	nodes  []ha.NodeID
	claims map[claim]struct{}

	mu    sync.Mutex
	links map[ha.NodeID]*link
}

// claim identifies a node's requests to take over one guest.
type claim struct {
	pair  pair
	node  ha.NodeID
	guest ha.GuestID
}

// checkLimits rejects a message that would make the cluster's state machines exceed their limits on
// nodes, guests or ID lengths. It does not validate the message otherwise.
func (c *cluster) checkLimits(p pair, m ha.Message) error {
	if err := c.limiter.addNode(m.Sender()); err != nil {
		return err
	}
	switch m := m.(type) {
	case ha.Heartbeat:
		return c.checkHeartbeat(p, m)
	case ha.FailoverPreVote:
		if m.Record.Guest != "" { // the witness may store it
			return c.checkHeartbeat(p, ha.Heartbeat{Renewals: []ha.GuestRecord{m.Record}})
		}
	case ha.OwnershipClaim:
		if c.table.isSwept() && c.pairs[p].HasGuest(m.Guest) { // the sweep of the seat frees its claims
			return nil
		}
		return c.limiter.addClaim(claim{p, m.From, m.Guest})
	}
	return nil
}

func (c *cluster) checkHeartbeat(p pair, m ha.Heartbeat) error {
	limit := c.limiter.Guests
	for _, list := range [][]ha.GuestRecord{m.Renewals, m.Handovers} {
		if len(list) > limit {
			return fmt.Errorf("a heartbeat with %d guests (limit %d): %w", len(list), limit, errLimit)
		}
		for i := range list {
			r := &list[i]
			longest := max(len(r.Guest), len(r.Owner), len(r.Standby), len(r.Arbiter), len(r.Level), len(r.NextStandby), len(r.NextArbiter))
			if err := checkIDLength(longest); err != nil {
				return err
			}
		}
	}
	w, added := c.pairs[p], 0
	for i := range m.Renewals {
		if !w.HasGuest(m.Renewals[i].Guest) {
			added++
		}
	}
	if added > 0 && c.seatCount()+added > limit {
		return fmt.Errorf("%d guests (limit %d): %w", c.seatCount()+added, limit, errLimit)
	}
	return nil
}

func checkIDLength(length int) error {
	if length > maxIDLength {
		return fmt.Errorf("an ID of %d bytes (limit %d): %w", length, maxIDLength, errLimit)
	}
	return nil
}

func (u *limiter) addNode(id ha.NodeID) error {
	if slices.Contains(u.nodes, id) {
		return nil
	}
	if len(u.nodes) >= u.Nodes {
		return fmt.Errorf("more than %d nodes: %w", u.Nodes, errLimit)
	}
	u.nodes = append(u.nodes, id)
	return nil
}

func (u *limiter) addClaim(key claim) error {
	if _, seen := u.claims[key]; seen {
		return nil
	}
	if err := checkIDLength(len(key.guest)); err != nil {
		return err
	}
	if len(u.claims) >= u.Guests {
		return fmt.Errorf("claims of more than %d guests: %w", u.Guests, errLimit)
	}
	if u.claims == nil {
		u.claims = map[claim]struct{}{}
	}
	u.claims[key] = struct{}{}
	return nil
}

// addLink registers a node's connection, which replaces that node's previous one.
func (u *limiter) addLink(l *link) error {
	if err := checkIDLength(len(l.node)); err != nil || u.Links == 0 {
		return err
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	if previous := u.links[l.node]; previous != nil {
		previous.drop(errors.New("the node opened a new connection"))
	} else if len(u.links) >= u.Links {
		return fmt.Errorf("%d connections: %w", len(u.links), errLimit)
	}
	if u.links == nil {
		u.links = map[ha.NodeID]*link{}
	}
	u.links[l.node] = l
	return nil
}

func (u *limiter) removeLink(l *link) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.links[l.node] == l {
		delete(u.links, l.node)
	}
}

// messageRate enforces Limits.MessageRate on one link, in windows of one second.
type messageRate struct {
	since    time.Time
	messages int
}

func (r *messageRate) count(now time.Time, limit int) error {
	if now.Sub(r.since) >= time.Second {
		r.since, r.messages = now, 0
	}
	if r.messages++; limit > 0 && r.messages > limit {
		return fmt.Errorf("more than %d messages a second: %w", limit, errLimit)
	}
	return nil
}

// bufferBudget enforces maxBuffered across all links. The zero value is ready for use.
type bufferBudget struct {
	mu    sync.Mutex
	held  map[*link]int
	total int
}

// charge records that connection l now buffers size bytes of an incomplete message. If all
// connections together exceed maxBuffered, charge drops the one that buffers most, which need not
// be l.
func (b *bufferBudget) charge(l *link, size int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.total += size - b.held[l]
	if size == 0 {
		delete(b.held, l)
		return
	}
	if b.held == nil {
		b.held = map[*link]int{}
	}
	b.held[l] = size
	if b.total <= maxBuffered {
		return
	}
	largest := l
	for other, held := range b.held {
		if held > b.held[largest] {
			largest = other
		}
	}
	largest.drop(fmt.Errorf("incomplete messages of %d bytes in total: %w", b.total, errLimit))
	b.total -= b.held[largest]
	delete(b.held, largest)
}

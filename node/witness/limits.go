package witness

import (
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/ha"
)

// Per-cluster resource limits, which keep a broken or hostile cluster from affecting the others.
// Normal nodes stay far below them.
const (
	maxLinks       = 4       // concurrent lease connections
	maxNodes       = 64      // distinct node names seen since startup
	maxGuests      = 1024    // stored lease records; also limits the number of guests with failover requests
	maxIDLength    = 128     // bytes in a guest or node ID
	maxFrame       = 1 << 20 // bytes in one message
	maxMessageRate = 200     // messages per second and connection
	maxBuffered    = 4 << 20 // bytes of incomplete messages across all clusters

	// linkTimeout is how long a connection may deliver no message before it is dropped. It also
	// catches a node that stops reading, because the witness reads no further message until it has
	// sent the reply to the last one.
	linkTimeout = 5 * time.Second
)

var errLimit = errors.New("the witness's per-cluster limit is exceeded")

// checkLimits rejects a message that would make the cluster's state machine exceed its limits on
// nodes, guests or ID lengths. It does not validate the message otherwise.
func (c *cluster) checkLimits(m ha.Message) error {
	if err := c.usage.addNode(m.Sender()); err != nil {
		return err
	}
	switch m := m.(type) {
	case ha.Heartbeat:
		for _, list := range [][]ha.GuestRecord{m.Renewals, m.Handovers} {
			if len(list) > maxGuests {
				return fmt.Errorf("a heartbeat with %d guests (limit %d): %w", len(list), maxGuests, errLimit)
			}
			for i := range list {
				if err := checkIDLengths(string(list[i].Guest), string(list[i].Owner), string(list[i].Standby), string(list[i].Arbiter), string(list[i].Level)); err != nil {
					return err
				}
			}
		}
		return c.usage.checkRenewals(c.core, m.Renewals)
	case ha.OwnershipClaim:
		if err := checkIDLengths(string(m.Guest)); err != nil {
			return err
		}
		return c.usage.addClaim(m.Sender(), m.Guest)
	}
	return nil
}

func checkIDLengths(list ...string) error {
	for _, id := range list {
		if len(id) > maxIDLength {
			return fmt.Errorf("an id of %d bytes (limit %d): %w", len(id), maxIDLength, errLimit)
		}
	}
	return nil
}

// coreUsage tracks the entries that a cluster's lease state machine never frees, so that they can
// be limited: node names, and claims (a node's requests to take over a guest). The claims map is
// allocated on demand, because most clusters never fail over.
type coreUsage struct {
	nodes  []ha.NodeID
	claims map[claimant]struct{}
}

type claimant struct {
	node  ha.NodeID
	guest ha.GuestID
}

func (k *coreUsage) addNode(id ha.NodeID) error {
	for _, n := range k.nodes {
		if n == id {
			return nil
		}
	}
	if len(k.nodes) >= maxNodes {
		return fmt.Errorf("more than %d nodes: %w", maxNodes, errLimit)
	}
	k.nodes = append(k.nodes, id)
	return nil
}

func (k *coreUsage) addClaim(node ha.NodeID, guest ha.GuestID) error {
	key := claimant{node, guest}
	if _, seen := k.claims[key]; seen {
		return nil
	}
	if len(k.claims) >= maxGuests {
		return fmt.Errorf("claims of more than %d guests: %w", maxGuests, errLimit)
	}
	if k.claims == nil {
		k.claims = map[claimant]struct{}{}
	}
	k.claims[key] = struct{}{}
	return nil
}

// checkRenewals rejects a heartbeat whose lease renewals would give the cluster's state machine
// more than maxGuests guests.
func (k *coreUsage) checkRenewals(core *ha.Witness, renewals []ha.GuestRecord) error {
	if n := core.GuestCount(); n+len(renewals) > maxGuests {
		for i := range renewals {
			if !core.HasGuest(renewals[i].Guest) {
				n++
			}
		}
		if n > maxGuests {
			return fmt.Errorf("%d guests (limit %d): %w", n, maxGuests, errLimit)
		}
	}
	return nil
}

// messageRate enforces maxMessageRate on one link, in windows of one second.
type messageRate struct {
	since    time.Time
	messages int
}

func (r *messageRate) count(now time.Time) error {
	if now.Sub(r.since) >= time.Second {
		r.since, r.messages = now, 0
	}
	if r.messages++; r.messages > maxMessageRate {
		return fmt.Errorf("more than %d messages a second: %w", maxMessageRate, errLimit)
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

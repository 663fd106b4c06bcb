package vote

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/lease"
	"vmctl/node/transport"
	"vmctl/store"
	"vmctl/vm/guard"
)

// The purposes of the connections to a voter. On PurposeVote, Hello.Guest names the caller's partner.
// A witness of an older release refuses both, so it never mistakes two pairs for one.
const (
	PurposeVote  = "vote"
	PurposeSweep = "vote-sweep"
)

const idPrefix = "vote:"

// ID returns the ID under which a node or a witness votes.
func ID(nodeOrWitnessID string) ha.NodeID { return ha.NodeID(idPrefix + nodeOrWitnessID) }

// Voter is the inverse of ID. ok is false for a witness that serves a single pair.
func Voter(id ha.NodeID) (nodeOrWitnessID string, ok bool) {
	return strings.CutPrefix(string(id), idPrefix)
}

// WithPlainNames removes the prefix of voter IDs from a message for the user.
func WithPlainNames(text string) string { return strings.ReplaceAll(text, idPrefix, "") }

// Limits for each cluster, which a witness needs because it serves strangers.
const (
	maxPairs    = 512
	maxSeats    = 4096
	maxIDLength = 128
	maxExpelled = 4096
	idleTimeout = 5 * time.Second
)

var (
	seatTable     = store.NewTable[ha.GuestRecord]("votes") // key: cluster/node/node/seat
	expelledTable = store.NewTable[bool]("votes-expelled")  // key: cluster/node
)

// Service is the voter of one agent or witness. It is safe for concurrent use.
type Service struct {
	DB *store.DB
	ID ha.NodeID
	// StartCount must be higher than at every earlier start.
	StartCount uint64
	Log        *slog.Logger

	mu       sync.Mutex
	clusters map[string]*cluster
}

// cluster holds the votes for one cluster. mu is held from the arrival of a message until its
// changes are durable.
type cluster struct {
	*Service
	id string

	mu       sync.Mutex
	pairs    map[pair]*ha.Witness
	expelled map[string]bool
	retired  map[retirement]bool

	strayClaims int
}

// pair holds the names of two nodes, sorted.
type pair [2]string

func pairOf(a, b string) pair { return pair{min(a, b), max(a, b)} }

// Handlers returns the handlers of the voter's connections, by purpose.
func (s *Service) Handlers() map[string]transport.ConnHandler {
	return map[string]transport.ConnHandler{PurposeVote: s.serveVotes, PurposeSweep: s.serveSweep}
}

func (s *Service) cluster(id string) (*cluster, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c := s.clusters[id]; c != nil {
		return c, nil
	}
	c := &cluster{Service: s, id: id, pairs: map[pair]*ha.Witness{}, expelled: map[string]bool{}, retired: map[retirement]bool{}}
	if err := c.load(); err != nil {
		return nil, fmt.Errorf("load the third votes: %w", err)
	}
	if s.clusters == nil {
		s.clusters = map[string]*cluster{}
	}
	s.clusters[id] = c
	return c, nil
}

func (c *cluster) load() error {
	stored := map[pair][]ha.GuestRecord{}
	err := c.DB.View(func(tx *store.Tx) error {
		seats, err := seatTable.List(tx, c.id+"/")
		for _, row := range seats {
			parts := strings.SplitN(strings.TrimPrefix(row.Key, c.id+"/"), "/", 3)
			stored[pair(parts[:2])] = append(stored[pair(parts[:2])], row.Value)
		}
		expelled, failure := expelledTable.List(tx, c.id+"/")
		for _, row := range expelled {
			c.expelled[strings.TrimPrefix(row.Key, c.id+"/")] = true
		}
		return errors.Join(err, failure)
	})
	for p, records := range stored {
		err = errors.Join(err, c.addPair(p, records))
	}
	return err
}

func (c *cluster) addPair(p pair, records []ha.GuestRecord) error {
	if len(c.pairs) >= maxPairs {
		return fmt.Errorf("the cluster has more than %d pairs", maxPairs)
	}
	w, err := ha.NewWitness(ha.WitnessSetup{
		Self: c.ID, StartCount: c.StartCount, Timing: ha.DefaultLeaseTiming(), Start: ha.Time(guard.BoottimeNS()), Records: records, KeepTombstones: true,
	})
	if err == nil {
		c.pairs[p] = w
	}
	return err
}

func isValidName(name string) bool {
	return name != "" && len(name) <= maxIDLength && !strings.Contains(name, "/")
}

func (s *Service) serveVotes(_ context.Context, conn *wire.Conn, hello wire.Hello) {
	s.Log.Debug("vote connection ended", "node", hello.Node, "partner", hello.Guest, "error", s.answerAll(conn, hello))
}

func (s *Service) answerAll(conn *wire.Conn, hello wire.Hello) error {
	c, err := s.cluster(hello.Cluster)
	if err != nil {
		return err
	}
	if !isValidName(hello.Node) || !isValidName(hello.Guest) {
		return errors.New("the pair's names are invalid")
	}
	conn.SetTimeouts(idleTimeout, idleTimeout)
	conn.LimitReceivedFrameSize(lease.ConnOptions().MaxFrame)
	decoder, encoder := lease.NewDecoder(ha.NodeID(hello.Node)), lease.Encoder{}
	for {
		kind, body, err := conn.Receive()
		if err == nil {
			err = wire.CheckElementCounts(body, maxSeats)
		}
		if err != nil {
			return err
		}
		message, err := decoder.DecodeFrame(kind, body)
		if err != nil {
			return err
		}
		replies, err := c.handle(pairOf(hello.Node, hello.Guest), message)
		if err != nil {
			return err
		}
		for _, reply := range replies {
			kind, body, err := encoder.EncodeFrame(reply)
			if err == nil {
				err = conn.Send(kind, body)
			}
			if err != nil {
				return err
			}
		}
	}
}

func (c *cluster) handle(p pair, m ha.Message) ([]ha.Message, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.expelled[string(m.Sender())] {
		return nil, errors.New("the node was removed from its cluster")
	}
	if c.pairs[p] == nil {
		if err := c.addPair(p, nil); err != nil {
			return nil, err
		}
	}
	if err := c.checkLimits(c.pairs[p], m); err != nil {
		return nil, err
	}
	return c.step(p, ha.Received{Message: m}), nil
}

func (c *cluster) checkLimits(w *ha.Witness, m ha.Message) error {
	if claim, ok := m.(ha.OwnershipClaim); ok && !w.HasGuest(claim.Guest) { // the state machine remembers every claim
		if c.strayClaims++; c.strayClaims > maxSeats || len(claim.Guest) > maxIDLength {
			return errors.New("too many claims name unknown seats")
		}
	}
	heartbeat, _ := m.(ha.Heartbeat)
	added := 0
	for _, r := range heartbeat.Renewals {
		if max(len(r.Guest), len(r.Standby), len(r.Arbiter), len(r.Level)) > maxIDLength {
			return fmt.Errorf("an ID is longer than %d bytes", maxIDLength)
		}
		if !w.HasGuest(r.Guest) {
			added++
		}
	}
	if added > 0 && added+c.seatCount() > maxSeats {
		return fmt.Errorf("the cluster has more than %d seats", maxSeats)
	}
	return nil
}

func (c *cluster) seatCount() (n int) {
	for _, w := range c.pairs {
		n += w.GuestCount()
	}
	return n
}

// step feeds an event to a pair's state machine, stores its changes and returns its replies.
func (c *cluster) step(p pair, event ha.Event) (replies []ha.Message) {
	var writes []func(*store.Tx) error
	key := func(seat ha.GuestID) string { return strings.Join([]string{c.id, p[0], p[1], string(seat)}, "/") }
	for _, action := range c.pairs[p].Step(ha.Time(guard.BoottimeNS()), event) {
		switch a := action.(type) {
		case ha.PersistGuestRecord:
			writes = append(writes, func(tx *store.Tx) error { _, err := seatTable.Put(tx, key(a.Record.Guest), a.Record); return err })
		case ha.EraseGuestRecord:
			writes = append(writes, func(tx *store.Tx) error { return seatTable.DeleteIfExists(tx, key(a.Guest)) })
		case ha.Send:
			replies = append(replies, a.Message)
		case ha.DecisionExplanation:
			c.Log.Info("vote", "pair", p, "seat", a.Guest, "verdict", a.Verdict, "reason", a.Reason)
		case ha.Alarm:
			c.Log.Warn("third vote", "pair", p, "text", a.Text)
		}
	}
	if len(writes) == 0 {
		return replies
	}
	err := c.DB.Update(func(tx *store.Tx) (err error) {
		for i := 0; i < len(writes) && err == nil; i++ {
			err = writes[i](tx)
		}
		return err
	})
	if err != nil {
		return c.step(p, ha.PersistFailed{Err: err.Error()})
	}
	return replies
}

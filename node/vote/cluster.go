package vote

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"vmctl/ha"
	"vmctl/store"
)

// cluster holds the votes that one table has for one cluster.
type cluster struct {
	service  *Service
	id, name string
	table    table
	limiter  limiter

	// busy is the lock of the remaining fields. It is held from the arrival of a message until the
	// resulting changes are on disk. Unlike a mutex, a channel lets a goroutine stop waiting when
	// its connection drops, so goroutines do not pile up behind a stalled disk.
	busy          chan struct{}
	pairs         map[pair]*ha.Witness
	expelled      map[string]bool                // nil for a single pair
	retired       map[retirement]bool            // nil for a single pair
	installations map[string]uint64              // see records.Roster; nil for a single pair
	released      map[ha.NodeID][]ha.GuestRecord // by node; only for a single pair
	voterID       ha.NodeID
}

// pair holds the names of two nodes, sorted.
type pair [2]string

func pairOf(a, b string) pair { return pair{min(a, b), max(a, b)} }

var errExpelled = errors.New("the node was removed from its cluster")

func (c *cluster) now() ha.Time { return ha.Time(c.service.Boot.NowNS()) }

func (s *Service) newCluster(id, name string, t table, limits Limits) *cluster {
	return &cluster{
		service: s, voterID: t.voterID(s.ID), id: id, name: name, table: t, limiter: limiter{Limits: limits},
		busy: make(chan struct{}, 1), pairs: map[pair]*ha.Witness{},
	}
}

func (c *cluster) lock()   { c.busy <- struct{}{} }
func (c *cluster) unlock() { <-c.busy }

func (c *cluster) loadPairs() error {
	var stored map[pair][]ha.GuestRecord
	err := c.service.DB.View(func(tx *store.Tx) (err error) {
		stored, err = c.table.load(tx, c.id)
		return err
	})
	for p, records := range stored {
		err = errors.Join(err, c.addPair(p, records))
	}
	return err
}

func (c *cluster) addPair(p pair, records []ha.GuestRecord) error {
	if len(c.pairs) >= maxPairs {
		return fmt.Errorf("more than %d pairs: %w", maxPairs, errLimit)
	}
	w, err := ha.NewWitness(ha.WitnessSetup{
		Self: c.voterID, StartCount: c.service.StartCount, Timing: ha.DefaultLeaseTiming(),
		Start: c.now(), Records: records, KeepTombstones: c.table.isSwept(),
	})
	if err == nil {
		c.pairs[p] = w
	}
	return err
}

// answer waits for the cluster's lock, and returns the replies to a node's messages. A voter only ever
// replies to the sender.
func (c *cluster) answer(ctx context.Context, p pair, messages ...ha.Message) ([]ha.Message, error) {
	select {
	case c.busy <- struct{}{}:
		defer c.unlock()
	case <-ctx.Done():
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	return c.handle(p, messages...)
}

// admitMessage checks a message against the roster and the limits, and creates its pair.
func (c *cluster) admitMessage(p pair, m ha.Message) error {
	if c.expelled[string(m.Sender())] {
		return errExpelled
	}
	if c.pairs[p] == nil {
		if err := c.addPair(p, nil); err != nil {
			return err
		}
	}
	return c.checkLimits(p, m)
}

// step feeds one event to a pair's state machine and returns the messages to send. It stores the
// resulting votes first. If that fails, the state machine is rolled back and its other actions are
// discarded.
func (c *cluster) step(p pair, event ha.Event) (replies []ha.Message) {
	actions := c.pairs[p].Step(c.now(), event)
	if slices.ContainsFunc(actions, isDurable) {
		if err := c.service.writer.persist(func(tx *store.Tx) error { return c.store(tx, p, actions) }); err != nil {
			return c.step(p, ha.PersistFailed{Err: err.Error()})
		}
	}
	for _, action := range actions {
		switch a := action.(type) {
		case ha.Send:
			replies = append(replies, a.Message)
		case ha.EraseGuestRecord:
			c.forgetClaims(p, a.Guest)
		case ha.DecisionExplanation:
			c.service.Log.Info("vote", c.logArgs(p, "guest", a.Guest, "verdict", a.Verdict, "reason", a.Reason)...)
		case ha.Alarm: // the writer logs a failing store once for all pairs
			c.service.Log.Debug("alarm", c.logArgs(p, "kind", a.Kind, "on", a.On, "text", a.Text)...)
		}
	}
	return replies
}

// forgetClaims frees the claims of a guest whose record was deleted. Otherwise they would add up to the limit, and end all failovers.
func (c *cluster) forgetClaims(p pair, guest ha.GuestID) {
	before := len(c.limiter.claims)
	if c.pairs[p].HasGuest(guest) {
		return
	}
	if maps.DeleteFunc(c.limiter.claims, func(key claim, _ struct{}) bool { return key.pair == p && key.guest == guest }); len(c.limiter.claims) < before {
		c.step(p, ha.ForgetGuest{Guest: guest})
	}
}

func isDurable(action ha.Action) bool {
	switch action.(type) {
	case ha.PersistGuestRecord, ha.EraseGuestRecord:
		return true
	}
	return false
}

// store executes the durable ones of a step's actions.
func (c *cluster) store(tx *store.Tx, p pair, actions []ha.Action) (err error) {
	for _, action := range actions {
		switch a := action.(type) {
		case ha.PersistGuestRecord:
			err = c.table.put(tx, c.id, p, a.Record)
		case ha.EraseGuestRecord:
			err = c.table.erase(tx, c.id, p, a.Guest)
		}
		if err != nil {
			return err
		}
	}
	if c.service.CountVote == nil {
		return nil
	}
	return c.service.CountVote(tx, c.id)
}

// seatCount returns the number of records of all pairs.
func (c *cluster) seatCount() (n int) {
	for _, w := range c.pairs {
		n += w.GuestCount()
	}
	return n
}

// logArgs puts the cluster and the pair in front of the attributes of a log record.
func (c *cluster) logArgs(p pair, args ...any) []any {
	if p == singlePair {
		return append([]any{"cluster", c.name}, args...)
	}
	return append([]any{"cluster", c.name, "pair", p}, args...)
}

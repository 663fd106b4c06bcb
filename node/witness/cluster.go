package witness

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"

	"vmctl/ha"
	"vmctl/store"
	"vmctl/vm/guard"
)

// cluster is the state of one enrolled cluster.
type cluster struct {
	id     string
	name   string
	writer *writer
	log    *slog.Logger

	// coreLock guards core, the cluster's lease state machine, and usage. It is held from the
	// arrival of a message until the resulting changes are on disk. Unlike a mutex, a channel lets
	// a goroutine stop waiting when its connection drops, so goroutines do not pile up behind a
	// stalled disk.
	coreLock chan struct{}
	core     *ha.Witness
	usage    coreUsage

	mu    sync.Mutex
	links map[ha.NodeID]*link
}

// openCluster loads a cluster so that it can be served. A cluster that enrols again keeps its
// running state machine, so the leases and votes that the witness has granted remain in force.
func (w *witnessServer) openCluster(id, name string) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.clusters[id] != nil {
		return nil
	}
	c := &cluster{
		id: id, name: name, writer: w.writer, log: w.config.Log,
		coreLock: make(chan struct{}, 1), links: map[ha.NodeID]*link{},
	}
	records, err := c.load(w.db)
	if err != nil {
		return err
	}
	c.core, err = ha.NewWitness(ha.WitnessSetup{
		Self: ha.NodeID(w.self.ID), StartCount: w.self.Boot, Timing: ha.DefaultLeaseTiming(),
		Start: ha.Time(guard.BoottimeNS()), Records: records,
	})
	if err != nil {
		return err
	}
	w.clusters[id] = c
	return nil
}

func (c *cluster) load(db *store.DB) (records []ha.GuestRecord, err error) {
	err = db.View(func(tx *store.Tx) error {
		rows, err := leaseTable.List(tx, c.id+"/")
		for _, row := range rows {
			records = append(records, row.Value)
		}
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("load the leases of cluster %s: %w", c.name, err)
	}
	return records, nil
}

// put stores or deletes one guest's lease record, as the ha.PersistGuestRecord or ha.EraseGuestRecord action says.
func (c *cluster) put(tx *store.Tx, action ha.Action) error {
	switch a := action.(type) {
	case ha.PersistGuestRecord:
		_, err := leaseTable.PutWithEpoch(tx, c.key(a.Record.Guest), a.Record, a.Record.Epoch)
		return err
	case ha.EraseGuestRecord:
		err := leaseTable.Delete(tx, c.key(a.Guest))
		if errors.Is(err, store.ErrNotFound) {
			return nil
		}
		return err
	}
	return fmt.Errorf("cannot store an action of type %T", action)
}

func (c *cluster) key(guest ha.GuestID) string {
	return c.id + "/" + strings.ReplaceAll(string(guest), "/", "_")
}

// handle feeds a node's message to the cluster's state machine and returns the replies. A witness
// only ever replies to the sender.
func (c *cluster) handle(ctx context.Context, m ha.Message) ([]ha.Message, error) {
	select {
	case c.coreLock <- struct{}{}:
		defer func() { <-c.coreLock }()
	case <-ctx.Done():
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if err := c.checkLimits(m); err != nil {
		return nil, err
	}
	return c.step(ha.Received{Message: m}), nil
}

// step feeds one event to the cluster's state machine and returns the messages to send. It stores
// the resulting votes first. If that fails, the state machine is rolled back and its other actions
// are discarded.
func (c *cluster) step(event ha.Event) (replies []ha.Message) {
	actions := c.core.Step(ha.Time(guard.BoottimeNS()), event)
	durable := countDurable(actions)
	if durable > 0 {
		if err := c.writer.persist(c, actions[:durable]); err != nil {
			return c.step(ha.PersistFailed{Err: err.Error()})
		}
	}
	for _, action := range actions[durable:] {
		switch a := action.(type) {
		case ha.Send:
			replies = append(replies, a.Message)
		case ha.DecisionExplanation:
			c.log.Info("vote", "cluster", c.name, "guest", a.Guest, "verdict", a.Verdict, "reason", a.Reason)
		case ha.Alarm:
			c.log.Debug("alarm", "cluster", c.name, "kind", a.Kind, "on", a.On, "text", a.Text)
		}
	}
	return replies
}

// countDurable returns the number of leading actions that must be persisted.
func countDurable(actions []ha.Action) int {
	for i, action := range actions {
		switch action.(type) {
		case ha.PersistGuestRecord, ha.EraseGuestRecord:
		default:
			return i
		}
	}
	return len(actions)
}

// addLink registers a node's lease connection, which replaces that node's previous one.
func (c *cluster) addLink(l *link) error {
	if err := checkIDLengths(string(l.node)); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if previous := c.links[l.node]; previous != nil {
		previous.drop(errors.New("the node opened a new connection"))
	} else if len(c.links) >= maxLinks {
		return fmt.Errorf("%d connections: %w", len(c.links), errLimit)
	}
	c.links[l.node] = l
	return nil
}

func (c *cluster) removeLink(l *link) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.links[l.node] == l {
		delete(c.links, l.node)
	}
}

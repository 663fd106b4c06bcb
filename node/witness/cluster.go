package witness

import (
	"errors"
	"fmt"
	"strings"

	"vmctl/ha"
	"vmctl/store"
	"vmctl/vm/guard"
)

// cluster is the state of one enrolled cluster. Only the event loop may access it, except for id
// and name, which are immutable.
type cluster struct {
	id    string
	name  string
	core  *ha.Witness
	links []*link
	usage coreUsage
	// pending holds the actions of the core's last step while the leading ones are being persisted.
	// Until then the core must not be stepped and the remaining actions must not be executed.
	pending []ha.Action
}

// openCluster loads a cluster so that it can be served. A cluster that enrols again keeps its core,
// so earlier promises remain in force.
func (w *Witness) openCluster(id, name string) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.clusters[id] != nil {
		return nil
	}
	c := &cluster{id: id, name: name}
	records, err := c.load(w.db)
	if err != nil {
		return err
	}
	c.core, err = ha.NewWitness(ha.WitnessSetup{
		Self: ha.NodeID(w.self.ID), Boot: w.self.Boot, Timing: ha.DefaultTiming(),
		Start: ha.Time(guard.Now()), Records: records,
	})
	if err != nil {
		return err
	}
	w.clusters[id] = c
	return nil
}

func (c *cluster) load(db *store.DB) (records []ha.Record, err error) {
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

// put applies one Persist or Erase action to the store.
func (c *cluster) put(tx *store.Tx, action ha.Action) error {
	switch a := action.(type) {
	case ha.Persist:
		_, err := leaseTable.PutEpoch(tx, c.key(a.Record.Guest), a.Record, a.Record.Epoch)
		return err
	case ha.Erase:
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

func (c *cluster) linkTo(node ha.NodeID) *link {
	for _, l := range c.links {
		if l.node == node {
			return l
		}
	}
	return nil
}

func (c *cluster) removeLink(gone *link) {
	for i, l := range c.links {
		if l == gone {
			c.links = append(c.links[:i], c.links[i+1:]...)
			return
		}
	}
}

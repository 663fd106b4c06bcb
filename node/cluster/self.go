package cluster

import (
	"errors"
	"log/slog"
	"os"
	"sync"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/store"
)

// Self is what this node has on record of itself. It is durable before it is
// seen.
type Self struct {
	db *store.DB

	mu     sync.Mutex
	record Own
}

// NameIn is the name of the node whose database that is; empty: it is not known. The
// database must not be open.
func NameIn(path string) (name string) {
	if _, err := os.Stat(path); err != nil {
		return ""
	}
	db, err := store.Open(path, store.Options{Schema: records.Schema, Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		return "" // who opens it to work with it says why
	}
	defer db.Close()
	_ = db.View(func(tx *store.Tx) error {
		row, err := nodeTable.Get(tx, store.Only)
		name = row.Value.Name
		return err
	})
	return name
}

// CountStart counts this start of the agent durably: the lease protocol tells
// incarnations apart by it. A node that was shut down is up again.
func CountStart(db *store.DB, name string) (*Self, error) {
	s := &Self{db: db}
	err := db.Update(func(tx *store.Tx) error {
		row, err := nodeTable.Get(tx, store.Only)
		switch {
		case errors.Is(err, store.ErrNotFound):
			row.Value.Name = name
		case err != nil:
			return err
		case row.Value.Name != name:
			if err := rename(tx, row.Value.Name, name); err != nil {
				return err
			}
			row.Value.Name = name
		}
		s.record = row.Value
		s.record.Boot++
		if s.record.Down {
			s.record.Down = false
			s.record.Version++
		}
		_, err = nodeTable.Put(tx, store.Only, s.record)
		return err
	})
	return s, err
}

func (s *Self) Current() Own {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.record
}

// rename gives a node another name while nothing depends on the old one: hosts that were
// installed from one image start with one name, and could not become a pair.
func rename(tx *store.Tx, old, name string) error {
	leases, err := records.Leases.List(tx, "")
	if err != nil {
		return err
	}
	_, err = Clusters.Get(tx, store.Only)
	if err == nil || len(leases) > 0 {
		return api.Errorf(api.Conflict, "start the agent as %s: this state directory belongs to node %s, which keeps its name while it has guests or a cluster: take `name` out of the configuration", name, old).
			WithHint("Use --name %s, or another --state-dir.", old)
	}
	if !errors.Is(err, store.ErrNotFound) {
		return err
	}
	shared, err := records.Shared.Get(tx, store.Only)
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	shared.Value.Nodes = [2]ha.NodeID{ha.NodeID(name)} // it has left a cluster
	_, err = records.Shared.Put(tx, store.Only, shared.Value)
	return err
}

// Change stores what the peer is to know of this node.
func (s *Self) Change(change func(*Own)) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	record := s.record
	change(&record)
	record.Version++
	return s.put(record)
}

// put stores the record. The lock must be held.
func (s *Self) put(record Own) error {
	err := s.db.Update(func(tx *store.Tx) error {
		_, err := nodeTable.Put(tx, store.Only, record)
		return err
	})
	if err == nil {
		s.record = record
	}
	return err
}

// HostStarted says whether the host was started since its guests were last started with it.
// Of an agent that is new here nobody knows: it does not start what its user has stopped.
func (s *Self) HostStarted(boot string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.record.HostBoot != "" && s.record.HostBoot != boot
}

// NoteHostStart stores that the guests were started with the host.
func (s *Self) NoteHostStart(boot string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.record.HostBoot == boot {
		return nil
	}
	record := s.record
	record.HostBoot = boot
	return s.put(record)
}

func (s *Self) Maintenance() bool { return s.Current().Maintenance }

package cluster

import (
	"errors"
	"log/slog"
	"os"
	"sync"

	"vmctl/ha"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/store"
)

// LocalNode holds this node's LocalNodeRecord. Changes are durable before they become visible.
type LocalNode struct {
	db *store.DB

	mu     sync.Mutex
	record LocalNodeRecord
}

// ReadNodeName returns the node name stored in a database file, or "" if it cannot be read. The
// database must not be open.
func ReadNodeName(dbPath string) (name string) {
	if _, err := os.Stat(dbPath); err != nil {
		return ""
	}
	db, err := store.Open(dbPath, store.Options{Schema: records.Schema, Features: records.Features, Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		return "" // the agent reports the error when it opens the database itself
	}
	defer db.Close()
	_ = db.View(func(tx *store.Tx) error {
		row, err := nodeTable.Get(tx, store.SingletonKey)
		name = row.Value.Name
		return err
	})
	return name
}

// IsInCluster reports whether a database belongs to a member of a cluster.
func IsInCluster(db *store.DB) bool {
	err := db.View(func(tx *store.Tx) error {
		_, err := MembershipTable.Get(tx, store.SingletonKey)
		return err
	})
	return !errors.Is(err, store.ErrNotFound)
}

// RecordAgentStart durably increments this node's count of agent starts. Lease messages carry that
// count, so that a receiver can recognize those of an earlier agent process. RecordAgentStart also
// clears the flag that the node was shut down.
func RecordAgentStart(db *store.DB, nodeName string) (*LocalNode, error) {
	s := &LocalNode{db: db}
	err := db.Update(func(tx *store.Tx) error {
		row, err := nodeTable.Get(tx, store.SingletonKey)
		switch {
		case errors.Is(err, store.ErrNotFound):
			row.Value.Name = nodeName
		case err != nil:
			return err
		case row.Value.Name != nodeName:
			if err := renameNode(tx, row.Value.Name, nodeName); err != nil {
				return err
			}
			row.Value.Name = nodeName
		}
		s.record = row.Value
		s.record.Boot++
		if s.record.Down {
			s.record.Down = false
			s.record.Version++
		}
		_, err = nodeTable.Put(tx, store.SingletonKey, s.record)
		return err
	})
	return s, err
}

// Record returns a copy of the stored record.
func (s *LocalNode) Record() LocalNodeRecord {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.record
}

// renameNode allows a name change as long as the node has no guests and no cluster. Hosts installed
// from the same image start with the same name and could otherwise not form a cluster.
func renameNode(tx *store.Tx, old, name string) error {
	leases, err := records.Leases.List(tx, "")
	if err != nil {
		return err
	}
	_, err = MembershipTable.Get(tx, store.SingletonKey)
	if err == nil || len(leases) > 0 {
		return model.Errorf(model.Conflict, "start the agent as %s: this state directory belongs to node %s, "+
			"which keeps its name while it has guests or a cluster: take `name` out of the configuration", name, old).
			WithHint("Use --name %s, or another --state-dir.", old)
	}
	if !errors.Is(err, store.ErrNotFound) {
		return err
	}
	shared, err := records.ClusterConfig.Get(tx, store.SingletonKey)
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	shared.Value.Nodes = [2]ha.NodeID{ha.NodeID(name)} // rename the node in the single-node lease configuration that it got when it left a cluster
	_, err = records.ClusterConfig.Put(tx, store.SingletonKey, shared.Value)
	return err
}

// Update durably changes the state that this node advertises, and increments its version.
func (s *LocalNode) Update(change func(*LocalNodeRecord)) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	record := s.record
	change(&record)
	record.Version++
	return s.put(record)
}

// put stores the record. The caller must hold s.mu.
func (s *LocalNode) put(record LocalNodeRecord) error {
	err := s.db.Update(func(tx *store.Tx) error {
		_, err := nodeTable.Put(tx, store.SingletonKey, record)
		return err
	})
	if err == nil {
		s.record = record
	}
	return err
}

// HostRebooted reports whether the host has rebooted since guests were last autostarted. It returns
// false if no boot is recorded, so that a newly installed agent does not start guests that the user
// has stopped.
func (s *LocalNode) HostRebooted(currentBootID string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.record.HostBoot != "" && s.record.HostBoot != currentBootID
}

// RecordAutostartDone stores that guests have been autostarted for this host boot.
func (s *LocalNode) RecordAutostartDone(bootID string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.record.HostBoot == bootID {
		return nil
	}
	record := s.record
	record.HostBoot = bootID
	return s.put(record)
}

// InMaintenance reports whether the user has put this node into maintenance.
func (s *LocalNode) InMaintenance() bool { return s.Record().Maintenance }

// IsDown reports whether this node is shutting down, in which case no guest may start on it.
func (s *LocalNode) IsDown() bool { return s.Record().Down }

// AdminState returns the state that this node advertises.
func (s *LocalNode) AdminState() NodeAdminState {
	record := s.Record()
	return NodeAdminState{Node: record.Name, Version: record.Version, Maintenance: record.Maintenance, Down: record.Down, DrainsReplicas: record.DrainsReplicas}
}

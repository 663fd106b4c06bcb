package snapshots

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/node/api"
	"vmctl/node/service"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/store"
)

// Stores gives access to the snapshot stores of this node and of the others, and maintains this node's.
type Stores struct {
	service.Base
	// Local is this node's store.
	Local   *snapshot.LocalStore
	db      *store.DB
	remotes remotes

	lowSpace bool // low-space alarm state; used only by Run

	reportInherited sync.Once
	ages            snapshotAges // used only by Run
	agesSaved       time.Time    // when ages was last stored; used only by Run
	needsPrune      atomic.Bool  // the store may hold unreferenced data
	syncMu          task.Mutex   // held during syncCopies

	pointGarbage pointGarbage
	missedAt     time.Time // when a prune has last found records missing; used only by Run
}

// NewStores returns the Stores of a node whose own store is local.
func NewStores(base service.Base, db *store.DB, local *snapshot.LocalStore) *Stores {
	return &Stores{Base: base, Local: local, db: db, remotes: &remoteStores{peers: base.Peers, findSpare: local.FindSpare}}
}

// SchedulePrune makes the next round of maintenance free the unreferenced data in this node's store.
func (s *Stores) SchedulePrune() { s.needsPrune.Store(true) }

// storedSnapshot is a snapshot together with the nodes that hold it.
type storedSnapshot struct {
	snapshot.Snapshot
	store *snapshot.Store // the local store if it has a copy, otherwise another node's
	nodes []string
}

func (k storedSnapshot) isOn(node string) bool { return slices.Contains(k.nodes, node) }

// listLocal returns this node's store and its snapshots, without the recovery points. Unreadable records are logged and skipped.
func (s *Stores) listLocal(ctx context.Context) (*snapshot.Store, []storedSnapshot, error) {
	store, err := s.Local.Open(ctx)
	if err != nil {
		return nil, nil, fmt.Errorf("open the snapshots of this node: %w", err)
	}
	list, err := store.List(ctx)
	if err != nil && len(snapshot.UnreadableSnapshotKeys(err)) == 0 {
		return nil, nil, err
	}
	if err != nil {
		s.Log.Warn("cannot read some snapshots", "error", err)
	}
	all := make([]storedSnapshot, 0, len(list))
	isListed := map[string]bool{} // a fetch and another node's copy may have arrived at once
	for _, snap := range list {
		if !isListed[snap.ID] && !snap.RecoveryPoint {
			all, isListed[snap.ID] = append(all, storedSnapshot{snap, store, []string{s.Node}}), true
		}
	}
	return store, all, nil
}

// list returns the snapshots of this node and of all reachable ones, oldest first.
func (s *Stores) list(ctx context.Context) ([]storedSnapshot, error) {
	_, all, err := s.listLocal(ctx)
	if err != nil {
		return nil, err
	}
	remoteCtx, cancel := context.WithTimeout(ctx, remoteListTimeout)
	defer cancel()
	nodes := s.remotes.reachable()
	stores, lists := make([]*snapshot.Store, len(nodes)), make([][]snapshot.Snapshot, len(nodes))
	var queries sync.WaitGroup
	for n, node := range nodes {
		queries.Go(func() {
			var err error
			if stores[n], err = s.remotes.open(remoteCtx, node); err == nil {
				lists[n], err = stores[n].List(remoteCtx)
			}
			if err != nil {
				s.Log.Info("cannot list the snapshots of another node", "node", node, "reason", err)
			}
		})
	}
	queries.Wait()

	positions := make(map[string]int, len(all))
	for i := range all {
		positions[all[i].ID] = i
	}
	for n, node := range nodes {
		for _, snap := range lists[n] {
			i, isListed := positions[snap.ID]
			switch {
			case snap.RecoveryPoint:
			case !isListed:
				positions[snap.ID] = len(all)
				all = append(all, storedSnapshot{snap, stores[n], []string{node}})
			case !all[i].isOn(node):
				all[i].nodes = append(all[i].nodes, node)
			}
		}
	}
	slices.SortStableFunc(all, func(a, b storedSnapshot) int { return a.Time.Compare(b.Time) })
	return all, nil
}

// Located is a snapshot on any node, with the store from which it can be read.
type Located struct {
	snapshot.Snapshot
	Store  *snapshot.Store // this node's store if Local is set, otherwise another node's
	Local  bool
	Holder string // the node that has Store
}

// ListAll returns the snapshots of this node and of all reachable ones, oldest first.
func (s *Stores) ListAll(ctx context.Context) (all []Located, err error) {
	list, err := s.list(ctx)
	for _, snap := range list {
		all = append(all, Located{snap.Snapshot, snap.store, snap.isOn(s.Node), snap.nodes[0]})
	}
	return all, err
}

func snapshotsOfGuest(all []storedSnapshot, uuid string) []storedSnapshot {
	return slices.DeleteFunc(slices.Clone(all), func(k storedSnapshot) bool { return k.VM != uuid })
}

func (s *Stores) findLocalByID(ctx context.Context, id string) (storedSnapshot, error) {
	_, all, err := s.listLocal(ctx)
	if err != nil {
		return storedSnapshot{}, err
	}
	for _, k := range all {
		if k.ID == id {
			return k, k.CheckDisksMatchSpec()
		}
	}
	return storedSnapshot{}, api.Errorf(api.NotFound, "there is no snapshot %s on this node", id)
}

// fetch copies a snapshot from another node, unless this node already has it.
func (s *Stores) fetch(ctx context.Context, snap storedSnapshot) (storedSnapshot, error) {
	if snap.isOn(s.Node) {
		return snap, nil
	}
	if err := s.checkStaysEncrypted(snap); err != nil {
		return snap, err
	}
	store, err := s.Local.Open(ctx)
	if err != nil {
		return snap, err
	}
	copied, err := snap.store.Copy(ctx, snap.Snapshot, store, func(int64) {})
	if err != nil {
		return snap, fmt.Errorf("copy the snapshot from node %s: %w", snap.nodes[0], err)
	}
	return storedSnapshot{copied, store, append(slices.Clone(snap.nodes), s.Node)}, nil
}

// RemoveLocalCopy removes a snapshot from this node's repository, and leaves the copies on other nodes.
func (s *Stores) RemoveLocalCopy(ctx context.Context, snapshotKey string) error {
	localStore, err := s.Local.Open(ctx)
	if err != nil {
		return err
	}
	defer s.needsPrune.Store(true)
	return localStore.Remove(ctx, snapshotKey)
}

package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// storedSnapshot is a snapshot together with the nodes that hold it.
type storedSnapshot struct {
	snapshot.Snapshot
	store *snapshot.Store // the local store if it has a copy, otherwise the peer's
	nodes []string
}

func (k storedSnapshot) isOn(node string) bool { return slices.Contains(k.nodes, node) }

// PeerSnapshotStore gives access to the snapshot stores of the other nodes.
type PeerSnapshotStore struct {
	// Reachable returns the other nodes that answer and support snapshots.
	Reachable func() []string
	Transport func(node string) http.RoundTripper // connects to the named node's snapshot store

	stores sync.Map // *snapshot.Store by node; cached by open
}

// errNoPeer means that a node does not answer, or does not support snapshots.
var errNoPeer = errors.New("the other node does not answer")

// open returns a node's snapshot store.
func (p *PeerSnapshotStore) open(ctx context.Context, node string) (*snapshot.Store, error) {
	if !slices.Contains(p.Reachable(), node) {
		return nil, errNoPeer
	}
	store, ok := p.stores.Load(node)
	if !ok {
		repo, err := repository.Open(ctx, repository.NewRemoteBackend(node, p.Transport(node)), repository.Options{})
		if err != nil {
			return nil, err
		}
		store, _ = p.stores.LoadOrStore(node, snapshot.NewStore(repo))
	}
	return store.(*snapshot.Store), nil
}

// peerListTimeout limits how long a listing waits for the peer.
const peerListTimeout = 3 * time.Second

// listLocal returns this node's store and its snapshots. Unreadable records are logged and skipped.
func (s *SnapshotManager) listLocal(ctx context.Context) (*snapshot.Store, []storedSnapshot, error) {
	store, err := s.LocalStore.Open(ctx)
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
	var all []storedSnapshot
	for _, snap := range list {
		all = append(all, storedSnapshot{snap, store, []string{s.Node}})
	}
	return store, all, nil
}

// list returns the snapshots of this node and of all reachable ones, oldest first.
func (s *SnapshotManager) list(ctx context.Context) ([]storedSnapshot, error) {
	_, all, err := s.listLocal(ctx)
	if err != nil {
		return nil, err
	}
	peerCtx, cancel := context.WithTimeout(ctx, peerListTimeout)
	defer cancel()
	nodes := s.Peer.Reachable()
	stores, lists := make([]*snapshot.Store, len(nodes)), make([][]snapshot.Snapshot, len(nodes))
	var queries sync.WaitGroup
	for n, node := range nodes {
		queries.Go(func() {
			var err error
			if stores[n], err = s.Peer.open(peerCtx, node); err == nil {
				lists[n], err = stores[n].List(peerCtx)
			}
			if err != nil {
				s.Log.Info("cannot list the snapshots of another node", "node", node, "reason", err)
			}
		})
	}
	queries.Wait()
	for n, node := range nodes {
		for _, snap := range lists[n] {
			i := slices.IndexFunc(all, func(k storedSnapshot) bool { return k.ID == snap.ID })
			switch {
			case i < 0:
				all = append(all, storedSnapshot{snap, stores[n], []string{node}})
			case !all[i].isOn(node):
				all[i].nodes = append(all[i].nodes, node)
			}
		}
	}
	slices.SortStableFunc(all, func(a, b storedSnapshot) int { return a.Time.Compare(b.Time) })
	return all, nil
}

// SnapshotWithStore is a snapshot on either node, with the store from which it can be read.
type SnapshotWithStore struct {
	snapshot.Snapshot
	Store  *snapshot.Store // this node's store if Local is set, otherwise the peer's
	Local  bool
	Holder string // the node that has Store
}

// ListOnBothNodes returns the snapshots of both nodes, oldest first. The peer's snapshots are
// omitted if the peer is unreachable.
func (s *SnapshotManager) ListOnBothNodes(ctx context.Context) (all []SnapshotWithStore, err error) {
	list, err := s.list(ctx)
	for _, snap := range list {
		all = append(all, SnapshotWithStore{snap.Snapshot, snap.store, snap.isOn(s.Node), snap.nodes[0]})
	}
	return all, err
}

func snapshotsOfGuest(all []storedSnapshot, uuid string) []storedSnapshot {
	return slices.DeleteFunc(slices.Clone(all), func(k storedSnapshot) bool { return k.VM != uuid })
}

// listForGuest returns the snapshots of a guest, which may have been deleted.
func (s *SnapshotManager) listForGuest(ctx context.Context, name string) ([]storedSnapshot, error) {
	all, err := s.list(ctx)
	if err != nil {
		return nil, err
	}
	if g, err := s.Guests.Lookup(name); err == nil {
		return snapshotsOfGuest(all, g.ID), nil
	} else if api.AsError(err).Code != api.NotFound {
		return nil, err
	}
	var uuids []string
	removed := s.remover.RemovedGuestNames()
	for _, snap := range all {
		if (cmp.Or(removed[snap.VM], snap.Spec.Name) == name || snap.VM == name) && s.Guests.Get(snap.VM) == nil && !slices.Contains(uuids, snap.VM) {
			uuids = append(uuids, snap.VM)
		}
	}
	switch len(uuids) {
	case 0:
		return nil, api.Errorf(api.NotFound, "no guest is named %q, and no snapshot has that guest name", name).WithHint("`vmctl snapshot ls` lists all snapshots.")
	case 1:
		return snapshotsOfGuest(all, uuids[0]), nil
	}
	return nil, api.Errorf(api.Conflict, "several removed guests were named %q", name).WithHint("Use a UUID; `vmctl snapshot ls --output json` shows the UUIDs.")
}

// find returns the guest's snapshot with the given name or ID.
func (s *SnapshotManager) find(ctx context.Context, vmName, name string) (snap storedSnapshot, err error) {
	list, err := s.listForGuest(ctx, vmName)
	if err != nil {
		return snap, err
	}
	if i := slices.IndexFunc(list, func(k storedSnapshot) bool { return k.ID == name }); i >= 0 {
		return list[i], nil
	}
	var namesakes []string // a name can be used again while the node that has its first snapshot is unreachable
	for _, k := range list {
		if k.Name == name {
			snap, namesakes = k, append(namesakes, fmt.Sprintf("%s (%s)", k.ID, k.Time.Local().Format(time.DateTime)))
		}
	}
	if len(namesakes) == 1 {
		return snap, nil
	} else if len(namesakes) > 1 {
		return storedSnapshot{}, api.Errorf(api.Conflict, "%s has %d snapshots named %q", vmName, len(namesakes), name).WithHint("Give an ID instead of the name: %s.", strings.Join(namesakes, ", "))
	}
	notFound := api.Errorf(api.NotFound, "%s has no snapshot %q", vmName, name)
	_, all, _ := s.listLocal(ctx) // the list only improves the error's hint
	if i := slices.IndexFunc(all, func(k storedSnapshot) bool { return k.Spec.Name == vmName && k.Name == name }); i >= 0 {
		return snap, notFound.WithHint("A guest that had that name has such a snapshot: use its UUID, %s, instead of the name.", all[i].VM)
	}
	for _, node := range s.Peers.Names() {
		if !slices.Contains(s.Peer.Reachable(), node) {
			return snap, notFound.WithHint("Node %s may have it, but is unreachable. `vmctl snapshot ls %s` lists the snapshots on this node.", node, vmName)
		}
	}
	return snap, notFound.WithHint("`vmctl snapshot ls %s` lists them.", vmName)
}

// fetch copies a snapshot from the peer, unless this node already has it.
func (s *SnapshotManager) fetch(ctx context.Context, snap storedSnapshot) (storedSnapshot, error) {
	if snap.isOn(s.Node) {
		return snap, nil
	}
	store, err := s.LocalStore.Open(ctx)
	if err != nil {
		return snap, err
	}
	copied, err := snap.store.Copy(ctx, snap.Snapshot, store, func(int64) {})
	if err != nil {
		return snap, fmt.Errorf("copy the snapshot from node %s: %w", snap.nodes[0], err)
	}
	return storedSnapshot{copied, store, append(slices.Clone(snap.nodes), s.Node)}, nil
}

package backup

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// storedSnapshot is a snapshot together with the nodes that hold it.
type kept struct {
	snapshot.Snapshot
	shelf *snapshot.Shelf // the local store if it has a copy, otherwise the peer's
	nodes []string
}

func (k kept) isOn(node string) bool { return slices.Contains(k.nodes, node) }

// Peer gives access to the other node's snapshot store.
type Peer struct {
	// Name returns the peer's name, or "" if there is no reachable peer that supports snapshots.
	Name      func() string
	Transport http.RoundTripper // connects to the peer's snapshot store

	mu    sync.Mutex
	of    string
	shelf *snapshot.Shelf // cached by open
}

// errNoPeer means that there is no reachable peer that supports snapshots.
var errAlone = errors.New("the other node does not answer")

// open returns the peer's snapshot store and the peer's name.
func (p *Peer) open(ctx context.Context) (*snapshot.Shelf, string, error) {
	name := p.Name()
	if name == "" {
		return nil, "", errAlone
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.shelf != nil && p.of == name {
		return p.shelf, name, nil
	}
	opened, err := repository.Open(ctx, repository.NewPlace(name, p.Transport), repository.Options{})
	if err != nil {
		return nil, "", err
	}
	p.shelf, p.of = snapshot.NewShelf(opened), name
	return p.shelf, name, nil
}

// peerListTimeout limits how long a listing waits for the peer.
const peerBound = 3 * time.Second

// listLocal returns this node's store and its snapshots. Unreadable records are logged and skipped.
func (s *Snapshots) here(ctx context.Context) (*snapshot.Shelf, []kept, error) {
	shelf, err := s.Local.Shelf(ctx)
	if err != nil {
		return nil, nil, fmt.Errorf("open the snapshots of this node: %w", err)
	}
	list, err := shelf.List(ctx)
	if err != nil && len(snapshot.Unreadable(err)) == 0 {
		return nil, nil, err
	}
	if err != nil {
		s.Commands.Log.Warn("cannot read some snapshots", "error", err)
	}
	var all []kept
	for _, one := range list {
		all = append(all, kept{one, shelf, []string{s.Commands.Node}})
	}
	return shelf, all, nil
}

// list returns the snapshots of both nodes, oldest first. If the peer is unreachable, list returns
// only the local snapshots.
func (s *Snapshots) list(ctx context.Context) ([]kept, error) {
	_, all, err := s.here(ctx)
	if err != nil {
		return nil, err
	}
	bound, cancel := context.WithTimeout(ctx, peerBound)
	defer cancel()
	shelf, name, err := s.Peer.open(bound)
	if errors.Is(err, errAlone) {
		return all, nil
	}
	var theirs []snapshot.Snapshot
	if err == nil {
		theirs, err = shelf.List(bound)
	}
	if err != nil {
		s.Commands.Log.Info("cannot list the snapshots of the other node", "reason", err)
	}
	for _, one := range theirs {
		i := slices.IndexFunc(all, func(k kept) bool { return k.ID == one.ID })
		switch {
		case i < 0:
			all = append(all, kept{one, shelf, []string{name}})
		case !all[i].isOn(name):
			all[i].nodes = append(all[i].nodes, name)
		}
	}
	slices.SortStableFunc(all, func(a, b kept) int { return a.Time.Compare(b.Time) })
	return all, nil
}

// LocatedSnapshot is a snapshot on either node, with the store from which it can be read.
type Placed struct {
	snapshot.Snapshot
	Shelf *snapshot.Shelf // this node's store if Local is set, otherwise the peer's
	Here  bool
}

// ListAll returns the snapshots of both nodes, oldest first. The peer's snapshots are omitted if
// the peer is unreachable.
func (s *Snapshots) Everywhere(ctx context.Context) (all []Placed, err error) {
	list, err := s.list(ctx)
	for _, one := range list {
		all = append(all, Placed{one.Snapshot, one.shelf, one.isOn(s.Commands.Node)})
	}
	return all, err
}

func ofGuest(all []kept, uuid string) []kept {
	return slices.DeleteFunc(slices.Clone(all), func(k kept) bool { return k.VM != uuid })
}

// listForGuest returns the snapshots of a guest, which may have been deleted.
func (s *Snapshots) of(ctx context.Context, name string) ([]kept, error) {
	all, err := s.list(ctx)
	if err != nil {
		return nil, err
	}
	if g, err := s.Commands.Guests.Named(name); err == nil {
		return ofGuest(all, g.ID), nil
	} else if api.AsError(err).Code != api.NotFound {
		return nil, err
	}
	var uuids []string
	for _, one := range all {
		if (one.Spec.Name == name || one.VM == name) && !slices.Contains(uuids, one.VM) {
			uuids = append(uuids, one.VM)
		}
	}
	switch len(uuids) {
	case 0:
		return nil, api.Errorf(api.NotFound, "no guest is named %q, and none of that name has left snapshots", name).WithHint("`vmctl snapshot ls` lists all snapshots.")
	case 1:
		return ofGuest(all, uuids[0]), nil
	}
	return nil, api.Errorf(api.Conflict, "several removed guests were named %q", name).WithHint("Use a UUID: `vmctl snapshot ls --output json` has them.")
}

// find returns the guest's snapshot with the given name or ID.
func (s *Snapshots) named(ctx context.Context, vmName, name string) (one kept, err error) {
	list, err := s.of(ctx, vmName)
	if err != nil {
		return one, err
	}
	i := slices.IndexFunc(list, func(k kept) bool { return k.Name == name || k.ID == name })
	if i >= 0 {
		return list[i], nil
	}
	none := api.Errorf(api.NotFound, "%s has no snapshot %q", vmName, name)
	_, all, _ := s.here(ctx) // only needed for the hint
	if i := slices.IndexFunc(all, func(k kept) bool { return k.Spec.Name == vmName && k.Name == name }); i >= 0 {
		return one, none.WithHint("A removed guest of that name has one: give its UUID, %s, in place of the name.", all[i].VM)
	}
	if other, paired := s.Commands.Members.Peer(); paired && s.Peer.Name() == "" {
		return one, none.WithHint("Node %s may have it, and cannot be asked. `vmctl snapshot ls %s` lists those that are here.", other.Name, vmName)
	}
	return one, none.WithHint("`vmctl snapshot ls %s` lists them.", vmName)
}

// fetch copies a snapshot from the peer, unless this node already has it.
func (s *Snapshots) fetch(ctx context.Context, one kept) (kept, error) {
	if one.isOn(s.Commands.Node) {
		return one, nil
	}
	shelf, err := s.Local.Shelf(ctx)
	if err != nil {
		return one, err
	}
	made, err := one.shelf.Copy(ctx, one.Snapshot, shelf, func(int64) {})
	if err != nil {
		return one, fmt.Errorf("bring the snapshot here from node %s: %w", one.nodes[0], err)
	}
	return kept{made, shelf, append(slices.Clone(one.nodes), s.Commands.Node)}, nil
}

package status

import (
	"context"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/guest"
	"vmctl/node/peerapi"
)

// ownedVMs describes the guests that this node owns, without specs or IP addresses. It does not
// contact other nodes.
func (s *Viewer) ownedVMs(ctx context.Context) []api.VM {
	var owned []*guest.Guest
	for _, g := range s.Guests.List() {
		if g.IsOwner() {
			owned = append(owned, g)
		}
	}
	list := make([]api.VM, len(owned))
	forEachParallel(len(owned), func(i int) {
		list[i] = s.viewBrief(ctx, owned[i], queryStateCached)
		list[i].Spec = nil
	})
	return list
}

// forEachParallel calls do for every i in [0, n), several at a time, so that one hung guest does
// not delay the others.
func forEachParallel(n int, do func(i int)) {
	var all errgroup.Group
	all.SetLimit(8)
	for i := range n {
		all.Go(func() error { do(i); return nil })
	}
	_ = all.Wait() // no call fails
}

// List describes all guests. Each reachable node describes its own guests.
func (s *Viewer) List(ctx context.Context) ([]api.VM, error) {
	guests := s.Guests.List()
	if peerapi.IsFromPeer(ctx) { // the caller asks every owner
		guests = slices.DeleteFunc(guests, func(g *guest.Guest) bool { return !g.IsOwner() })
	}
	return s.viewAll(ctx, guests), nil
}

func (s *Viewer) viewAll(ctx context.Context, guests []*guest.Guest) []api.VM {
	var remoteViews map[string]api.VM
	if !peerapi.IsFromPeer(ctx) && slices.ContainsFunc(guests, func(g *guest.Guest) bool { return !g.IsOwner() }) {
		remoteViews = s.RemoteVMs(ctx)
	}
	return s.viewWithOwners(ctx, guests, remoteViews)
}

// viewWithOwners describes guests, given what their owners have answered.
func (s *Viewer) viewWithOwners(ctx context.Context, guests []*guest.Guest, remoteViews map[string]api.VM) []api.VM {
	list := make([]api.VM, len(guests))
	forEachParallel(len(guests), func(i int) {
		v, ok := remoteViews[guests[i].ID]
		if !ok || guests[i].IsOwner() {
			v = s.View(ctx, guests[i])
			s.adoptPartnersAdvice(ctx, guests[i], &v)
		}
		v.Spec = nil
		list[i] = v
	})
	return list
}

// RemoteVMs returns the reachable nodes' descriptions of their own guests, by UUID.
func (s *Viewer) RemoteVMs(ctx context.Context) map[string]api.VM {
	all := map[string]api.VM{}
	for _, views := range cluster.AskAll(s.Peers.Reachable(), func(node string) (map[string]api.VM, error) { return s.vmsOf(ctx, node), nil }) {
		for id, v := range views {
			if v.Epoch >= all[id].Epoch { // a former owner may not know of the failover yet
				all[id] = v
			}
		}
	}
	return all
}

func (s *Viewer) vmsOf(ctx context.Context, node string) map[string]api.VM {
	views := map[string]api.VM{}
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	peer := peerapi.Client(s.Peers, node)
	defer peer.Close()
	list, _ := peer.VMs(ctx) // on failure the guests are shown as unknown
	for _, v := range list {
		if v.Owner == v.Node {
			views[v.UUID] = v
		}
	}
	return views
}

// Show describes the named guest.
func (s *Viewer) Show(ctx context.Context, guestName string) (api.VM, error) {
	g, err := s.Guests.Lookup(guestName)
	if err != nil {
		return api.VM{}, err
	}
	v := s.View(ctx, g)
	s.adoptPartnersAdvice(ctx, g, &v)
	return v, nil
}

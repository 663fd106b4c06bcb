package service

import (
	"context"
	"errors"
	"iter"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
)

// List describes all guests. The peer describes its own guests if it is reachable.
func (c *GuestCommands) List(ctx context.Context) ([]api.VM, error) {
	guests := c.Guests.List()
	var peerViews map[string]api.VM
	if ctx.Value(fromPeer{}) == nil && slices.ContainsFunc(guests, func(g *guest.Guest) bool { return !g.IsOwner() }) {
		peerViews = c.peerVMs(ctx)
	}
	list := make([]api.VM, len(guests))
	forEachParallel(len(guests), func(i int) {
		v, ok := peerViews[guests[i].ID]
		if !ok || guests[i].IsOwner() {
			v = c.view(ctx, guests[i])
		}
		v.Spec = nil
		list[i] = v
	})
	return list, nil
}

type fromPeer struct{}

// MarkRequestFromPeer marks ctx as a request from the peer's agent. List answers such requests
// without querying the peer in turn.
func MarkRequestFromPeer(ctx context.Context) context.Context {
	return context.WithValue(ctx, fromPeer{}, true)
}

// peerVMs returns the peer's description of its own guests by UUID. The map is empty if the peer is
// unreachable.
func (c *GuestCommands) peerVMs(ctx context.Context) map[string]api.VM {
	views := map[string]api.VM{}
	if !c.Core.IsPeerReachable() {
		return views
	}
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	peer := c.PeerClient(c.Members.PeerName())
	defer peer.Close()
	if peerInfo, _ := c.RecordSyncer.PeerInfo(); peerInfo.Lists {
		list, _ := peer.VMs(ctx) // on failure the guests are shown as unknown
		for _, v := range list {
			if v.Owner == v.Node {
				views[v.UUID] = v
			}
		}
		return views
	}
	for _, g := range c.Guests.List() {
		if g.IsOwner() {
			continue
		}
		v, err := peer.VM(ctx, g.ID)
		if err != nil && api.AsError(err).Code == api.NotFound {
			continue // the peer does not know the guest yet
		}
		if err != nil {
			break
		}
		if v.Owner == v.Node {
			views[g.ID] = v
		}
	}
	return views
}

// Show describes the named guest.
func (c *GuestCommands) Show(ctx context.Context, guestName string) (api.VM, error) {
	g, err := c.Guests.Lookup(guestName)
	if err != nil {
		return api.VM{}, err
	}
	return c.view(ctx, g), nil
}

// Status returns the status summary of the node, the cluster and the guests.
func (c *GuestCommands) Status(ctx context.Context) (api.Status, error) {
	vms, err := c.List(ctx)
	if err != nil {
		return api.Status{}, err
	}
	status := api.Status{Node: c.NodeStatus(), VMs: vms}
	if cluster, err := c.Cluster.Cluster(ctx); err == nil {
		status.Cluster = &cluster
	}
	status.Protected, status.Summary = protectionSummary(status)
	return status, nil
}

// Events yields the events that match filter. If filter.Follow is set, it continues with new events
// until ctx is done.
func (c *GuestCommands) Events(ctx context.Context, filter api.EventFilter) iter.Seq2[api.Event, error] {
	if filter.Peer {
		return peerEvents(ctx, c, filter)
	}
	c.Journal.Flush()
	return c.Journal.Events(ctx, filter)
}

// errStopIteration ends an event stream whose consumer has stopped reading.
var errStopIteration = errors.New("no more events are wanted")

func peerEvents(ctx context.Context, c *GuestCommands, filter api.EventFilter) iter.Seq2[api.Event, error] {
	filter.Peer = false
	return func(yield func(api.Event, error) bool) {
		if _, paired := c.Members.Peer(); !paired {
			return
		}
		if !c.Core.IsPeerReachable() {
			yield(api.Event{}, api.Errorf(api.Unreachable, "read the events of the other node: it does not answer"))
			return
		}
		err := c.PeerClient(c.Members.PeerName()).Events(ctx, filter, func(event api.Event) error {
			if !yield(event, nil) {
				return errStopIteration
			}
			return nil
		})
		if err != nil && !errors.Is(err, errStopIteration) {
			yield(api.Event{}, err)
		}
	}
}

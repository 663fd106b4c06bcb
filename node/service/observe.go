package service

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"slices"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
)

// List describes all guests. The peer describes its own guests if it is reachable.
func (c *GuestCommands) List(ctx context.Context) ([]api.VM, error) {
	guests := c.Guests.List()
	if ctx.Value(fromPeer{}) != nil && c.Members.IsGrown() { // the caller asks every owner
		guests = slices.DeleteFunc(guests, func(g *guest.Guest) bool { return !g.IsOwner() })
	}
	return c.viewAll(ctx, guests), nil
}

func (c *GuestCommands) viewAll(ctx context.Context, guests []*guest.Guest) []api.VM {
	var peerViews map[string]api.VM
	if ctx.Value(fromPeer{}) == nil && slices.ContainsFunc(guests, func(g *guest.Guest) bool { return !g.IsOwner() }) {
		peerViews = c.peerVMs(ctx)
	}
	list := make([]api.VM, len(guests))
	forEachParallel(len(guests), func(i int) {
		v, ok := peerViews[guests[i].ID]
		if !ok || guests[i].IsOwner() {
			v = c.view(ctx, guests[i])
		} else if own := configuredLevel(guests[i].State().Record(), v.Protection.Level); own != "" && v.Protection.Configured == "" { // the owner has an older release
			v.Protection.Configured = own
			v.Protection.Now = v.Covered()
		}
		v.Spec = nil
		list[i] = v
	})
	return list
}

type fromPeer struct{}

// MarkRequestFromPeer marks ctx as a request from the peer's agent. List answers such requests
// without querying the peer in turn.
func MarkRequestFromPeer(ctx context.Context) context.Context {
	return context.WithValue(ctx, fromPeer{}, true)
}

// peerVMs returns the reachable nodes' descriptions of their own guests, by UUID.
func (c *GuestCommands) peerVMs(ctx context.Context) map[string]api.VM {
	all := map[string]api.VM{}
	for _, views := range askAll(c.ReachablePeers(), func(node string) (map[string]api.VM, error) { return c.vmsOf(ctx, node), nil }) {
		for id, v := range views {
			if v.Epoch >= all[id].Epoch { // a former owner may not know of the failover yet
				all[id] = v
			}
		}
	}
	return all
}

func (c *GuestCommands) vmsOf(ctx context.Context, node string) map[string]api.VM {
	views := map[string]api.VM{}
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	peer := c.PeerClient(node)
	defer peer.Close()
	if peerInfo, _ := c.RecordSyncer.PeerInfo(node); peerInfo.ListsGuestsLocally {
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
	status := api.Status{Node: c.NodeStatus(), VMs: c.viewAll(ctx, c.Guests.List())}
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
		if !c.Members.HasPeers() {
			return
		}
		nodes := c.ReachablePeers()
		if len(nodes) == 0 {
			yield(api.Event{}, api.Errorf(api.Unreachable, "read the events of the other node: it does not answer"))
			return
		}
		err := c.readEvents(ctx, nodes, filter, func(event api.Event) error {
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

// readEvents passes on the events of several nodes: sorted by time or, when following, as they arrive.
// It fails only if no node answers.
func (c *GuestCommands) readEvents(ctx context.Context, nodes []string, filter api.EventFilter, each func(api.Event) error) error {
	if len(nodes) == 1 {
		return c.PeerClient(nodes[0]).Events(ctx, filter, each)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var mu sync.Mutex
	var past []api.Event
	answered := askAll(nodes, func(node string) (string, error) {
		return node, c.PeerClient(node).Events(ctx, filter, func(event api.Event) error {
			mu.Lock()
			defer mu.Unlock()
			if !filter.Follow {
				past = append(past, event)
			} else if ctx.Err() == nil {
				if err := each(event); err != nil {
					cancel(err)
				}
			}
			return context.Cause(ctx)
		})
	})
	if ctx.Err() != nil || len(answered) == 0 {
		return cmp.Or(context.Cause(ctx), error(api.Errorf(api.Unreachable, "read the events of the other nodes: none answers")))
	}
	slices.SortStableFunc(past, func(a, b api.Event) int { return a.Time.Compare(b.Time.Time) })
	for _, event := range past {
		if err := each(event); err != nil {
			return err
		}
	}
	return nil
}

package service

import (
	"context"
	"errors"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/vm"
)

// Leave implements api.Clusters. The other node is not told: it may be gone for
// good, and that is when a node has to be able to leave. What this node knows of
// the other's guests is forgotten, for the next cluster has nothing to do with them.
func (c *Cluster) Leave(ctx context.Context) error {
	defer c.Hold()()
	record, id := c.Members.Current()
	if id == nil {
		return api.Errorf(api.Conflict, "leave the cluster: this node is not in a cluster").WithHint("There is nothing to do.")
	}
	theirs, err := c.letGo(ctx)
	if err != nil {
		return err
	}
	if other, ok := record.PeerOf(c.Node); ok {
		if err := c.Peer.Forget(other.Name); err != nil {
			return err
		}
	}
	c.Journal.Record(events.Warning, "cluster-left", "", "left cluster "+record.Identity.ClusterName)
	for _, g := range theirs {
		g.Leave()
		select {
		case <-g.Cleaned():
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// letGo forgets the cluster and the other's guests, which it returns. Nothing is
// learned of them meanwhile or from then on.
func (c *Cluster) letGo(ctx context.Context) (theirs []*guest.Guest, err error) {
	defer c.Exchange.Hold()()
	for _, g := range c.Guests.List() {
		if err := c.mayLeave(g); err != nil {
			return nil, err
		}
		if !g.IsMine() {
			theirs = append(theirs, g)
		}
	}
	return theirs, c.goAlone(ctx, theirs)
}

// goAlone makes this node's lease core that of a node alone. A core that knows
// guests of the other node does not let go of that, so it is made anew without them,
// as if the agent had been started again: it waits a window before it grants
// anything, and what is needed of its promises is about guests that need no lease.
func (c *Cluster) goAlone(ctx context.Context, theirs []*guest.Guest) error {
	var failed error
	err := c.Core.Inspect(ctx, func(core *ha.Core) {
		alone := ha.Cluster{
			Gen: core.Status().Cluster.Gen + 1, By: ha.NodeID(c.Node),
			Nodes: [2]ha.NodeID{ha.NodeID(c.Node)}, Mode: ha.ModeNone,
		}
		if failed = c.Self.Change(func(r *cluster.Own) { r.Boot++ }); failed != nil {
			return
		}
		if failed = c.Members.Leave(alone, ids(theirs)); failed == nil {
			failed = c.coreAnew()
		}
	})
	return errors.Join(err, failed)
}

func ids(guests []*guest.Guest) (list []string) {
	for _, g := range guests {
		list = append(list, g.ID)
	}
	return list
}

// mayLeave refuses to leave while a guest is covered by the pair.
func (c *Cluster) mayLeave(g *guest.Guest) error {
	name, owner := g.Name(), g.OwnerName()
	switch {
	case g.Spec().Protection.Level == vm.ProtectNone:
		return nil
	case g.IsMine():
		return api.Errorf(api.Conflict, "leave the cluster: %s is protected by the peer", name).
			WithHint("First run `vmctl vm set %s --protection none`. The guest keeps running.", name)
	}
	return api.Errorf(api.Conflict, "leave the cluster: this node has the replica of %s, which node %s owns", name, owner).
		WithHint("First run `vmctl vm set %s --protection none`. If node %s is lost and will not come back, take the guest over with `vmctl ha promote %s --confirm-peer-off`.", name, owner, name)
}

package service

import (
	"context"
	"errors"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/state"
	"vmctl/vm"
)

// Leave removes this node from its cluster. The peer is not notified, because leaving must work
// when the peer is permanently gone. This node forgets the peer's guests, so that they do not
// appear in the next cluster it joins.
func (c *Cluster) Leave(ctx context.Context) error {
	defer c.LockAdmission()()
	record, id := c.Members.MembershipAndTLSIdentity()
	if id == nil {
		return api.Errorf(api.Conflict, "leave the cluster: this node is not in a cluster").WithHint("There is nothing to do.")
	}
	if record.Roster.IsActive() && len(c.Commands.ReachablePeers()) > 0 {
		return api.Errorf(api.Conflict, "leave the cluster: the other nodes depend on this one").
			WithHint("Run `vmctl node maintenance on` here, and then `vmctl cluster remove %s` on another node.", c.Node)
	}
	if record.Roster.IsActive() {
		if c.awaitStartupGrace(ctx); ctx.Err() != nil {
			return ctx.Err()
		}
	}
	peers := c.Members.Peers()
	peerGuests, err := c.forgetCluster(ctx)
	if err != nil {
		return err
	}
	for _, node := range peers {
		if err := c.Peer.Forget(node); err != nil {
			return err
		}
	}
	c.Journal.Record(events.Warning, "cluster-left", "", "left cluster "+record.Identity.ClusterName)
	for _, g := range peerGuests {
		g.MarkLeftCluster()
		select {
		case <-g.CleanupDone():
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// awaitStartupGrace waits until this node's unprotected guests may run. An agent that has just started
// first gives the other nodes time to answer, and such a guest would count as lost meanwhile.
func (c *Cluster) awaitStartupGrace(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, ha.DefaultLeaseTiming().StartupPeerWait+time.Second)
	defer cancel()
	for _, g := range c.Guests.List() {
		if !HasConfiguredProtection(g) {
			_ = g.Await(ctx, func(now *state.State) bool { return !now.IsOwner() || now.HasLease() })
		}
	}
}

// forgetCluster deletes this node's cluster membership and its records of the peer's guests, and
// returns those guests. Records from the peer are not accepted meanwhile, so that the guests do not
// reappear.
func (c *Cluster) forgetCluster(ctx context.Context) (peerGuests []*guest.Guest, err error) {
	defer c.RecordSyncer.SuspendPeerRecordMerges()()
	for _, g := range c.Guests.List() {
		// In a grown cluster, a guest without a lease may run elsewhere, so it counts as another node's.
		now := g.State()
		isLost := c.Members.IsGrown() && (!now.IsOwner() || !now.HasLease())
		if isLost && !c.Members.IsExpelled(c.Node) && (now.IsOwner() || HasConfiguredProtection(g) && !now.IsUnseated()) {
			return nil, api.Errorf(api.Conflict, "leave the cluster: this node may have the only copy of %s", g.Name()).
				WithHint("If the other nodes are lost for good, run `vmctl cluster rebuild`, remove them with `vmctl cluster remove`, and run `vmctl ha promote %s`. "+
					"If the cluster has removed this node, connect it to a member, so that it learns of that.", g.Name())
		}
		if err := c.checkCanLeave(g); err != nil && !isLost {
			return nil, err
		}
		if !now.IsOwner() || isLost {
			peerGuests = append(peerGuests, g)
		}
	}
	return peerGuests, c.becomeStandalone(ctx, peerGuests)
}

// becomeStandalone reconfigures the lease core, which decides where guests may run, for a single
// node. A running core cannot drop the peer's guests, so the core is reloaded without them, as
// after an agent restart. The reload is safe because the new core grants no lease until all earlier
// ones have expired. The remaining guests are unprotected and need no lease.
func (c *Cluster) becomeStandalone(ctx context.Context, peerGuests []*guest.Guest) error {
	var failed error
	err := c.Core.WithLeaseStateMachine(ctx, func(core *ha.LeaseCore) {
		alone := ha.ClusterConfig{
			Gen: core.Status().Cluster.Gen + 1, By: ha.NodeID(c.Node),
			Nodes: [2]ha.NodeID{ha.NodeID(c.Node)}, Mode: ha.ModeNone,
		}
		if failed = c.Self.Update(func(r *cluster.LocalNodeRecord) { r.Boot++ }); failed != nil {
			return
		}
		if failed = c.Members.Leave(alone, guestIDs(peerGuests)); failed == nil {
			failed = c.reloadCore()
		}
	})
	return errors.Join(err, failed)
}

func guestIDs(guests []*guest.Guest) (list []string) {
	for _, g := range guests {
		list = append(list, g.ID)
	}
	return list
}

// checkCanLeave returns an error if g is protected, because its protection depends on both nodes.
func (c *Cluster) checkCanLeave(g *guest.Guest) error {
	name, owner := g.Name(), g.OwnerName()
	switch {
	case g.Spec().Protection.Level == vm.ProtectNone:
		return nil
	case g.IsOwner():
		return api.Errorf(api.Conflict, "leave the cluster: %s is protected by the peer", name).
			WithHint("First run `vmctl vm set %s --protection none`. The guest keeps running.", name)
	}
	return api.Errorf(api.Conflict, "leave the cluster: this node has the replica of %s, which node %s owns", name, owner).
		WithHint("First run `vmctl vm set %s --protection none`. If node %s is lost and will not come back, fail the guest over with `vmctl ha promote %s --confirm-peer-off`.", name, owner, name)
}

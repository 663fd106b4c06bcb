package service

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/registry"
	"vmctl/node/task"
)

// RemoveNode expels a node from a grown cluster.
func (c *Cluster) RemoveNode(ctx context.Context, node string, confirmOff bool) (api.Cluster, error) {
	attempt := "remove node " + node
	_, isMember := c.Members.Member(node)
	isUp := slices.Contains(c.Commands.SyncWithPeers(ctx), node) || c.Members.IsGrown() && c.Core.IsReachable(node)
	var owned, replicated []string
	dependent := "" // a guest whose only lease may come from that node's third vote
	for _, g := range c.Guests.List() {
		if p := g.State().Record().Placement; p != nil && g.ShouldRun() && HasConfiguredProtection(g) && c.Presence.Silence(p.Owner)+c.Presence.Silence(p.Partner) > 0 {
			dependent = g.Name()
		}
		if p := g.State().Record().Placement; g.OwnerName() == node {
			owned = append(owned, g.Name())
		} else if p != nil && p.Partner == node && HasConfiguredProtection(g) {
			replicated = append(replicated, g.Name())
		}
	}
	switch {
	case !c.Members.IsGrown():
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: a pair has no such command", attempt).WithHint("See `vmctl cluster leave --help`.")
	case !isMember:
		return api.Cluster{}, api.Errorf(api.NotFound, "no node is named %.70q", node).WithHint("`vmctl cluster status` lists them.")
	case node == c.Node:
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: that is this node", attempt).WithHint("Run the command on another node.")
	case isUp && confirmOff:
		return api.Cluster{}, api.Errorf(api.Unsafe, "%s: it answers, so it is not off", attempt)
	case isUp && (len(owned) > 0 || c.Peer.MemberState(node) != api.MemberMaintenance):
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: it must be in maintenance and own no guest, but owns %d", attempt, len(owned)).WithHint("Run `vmctl --node %s node maintenance on`.", node)
	case isUp && dependent != "":
		return api.Cluster{}, api.Errorf(api.Conflict, "%s: a node of %s is unreachable, so that guest may need this one's third vote", attempt, dependent).
			WithHint("Wait until the guest is protected again, or first remove the unreachable node.")
	case !isUp && !confirmOff:
		return api.Cluster{}, api.Errorf(api.Unsafe, "%s: it does not answer, and may still run guests", attempt).WithHint("Make sure that the host is off and stays off, then give --confirm-off.")
	}
	var warnings []string
	var err error
	if isUp && len(c.Members.Peers()) > 1 {
		if warnings, err = c.prepareRemoval(ctx, node); err != nil {
			return api.Cluster{}, prefixed(attempt, err)
		}
	}
	err = c.updateRoster(ctx, attempt, func(roster *records.Roster) error {
		if len(roster.Members) <= 2 && isUp { // the last survivor must be able to remove all others, or it could never promote its replicas
			return api.Errorf(api.Conflict, "a cluster needs two nodes").WithHint("First add its replacement. Or use `vmctl cluster shrink` and then `vmctl cluster leave`.")
		}
		roster.Expel(node)
		return nil
	})
	if err != nil {
		return api.Cluster{}, err
	}
	c.Journal.Record(events.Warning, "node-removed", "", "node "+node+" was removed from the cluster")
	view, err := c.afterChange(ctx)
	view.Warnings = append(view.Warnings, warnings...)
	if len(owned) > 0 {
		view.Warnings = append(view.Warnings, fmt.Sprintf("node %s owned %s: use `vmctl ha promote` on the node of a guest's replica, or `vmctl vm rm --force` if it has none", node, strings.Join(owned, ", ")))
	}
	if len(replicated) > 0 {
		view.Warnings = append(view.Warnings, "until they have new replicas, these guests are unprotected: "+strings.Join(replicated, ", "))
	}
	return view, err
}

// etcdSettleTimeout is how long a removal waits for etcd's members to be added or promoted.
const etcdSettleTimeout = 15 * time.Second

// prepareRemoval makes sure that the cluster loses neither etcd nor a snapshot with a node that still answers.
func (c *Cluster) prepareRemoval(ctx context.Context, node string) (warnings []string, _ error) {
	for began := time.Now(); !registry.HasQuorumWithout(c.Members.Roster(), node, c.Presence.Silence); task.Sleep(ctx, placementInterval) {
		if time.Since(began) > etcdSettleTimeout || ctx.Err() != nil {
			return nil, api.Errorf(api.Conflict, "etcd would have no quorum without it").
				WithHint("`vmctl cluster status` lists etcd's members. First start or remove the unreachable nodes, or wait until other nodes have become members.")
		}
	}
	fetched, err := c.FetchSoleSnapshots(ctx, node)
	if err != nil {
		return nil, api.Errorf(api.Failed, "save the snapshots that only it has: %v", err).
			WithHint("Run the command on a node with more free space, or delete those snapshots with `vmctl snapshot rm`.")
	}
	if fetched > 0 {
		warnings = append(warnings, fmt.Sprintf("the snapshots that only node %s had (%d) were copied to node %s", node, fetched, c.Node))
	}
	return warnings, nil
}

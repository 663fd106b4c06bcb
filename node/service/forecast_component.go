package service

import (
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/guest"
	"vmctl/vm"
)

// withoutComponent predicts what happens to the guests of a node if one of its components fails. The
// node itself is asked, because it would decide.
func (o FailoverPredictor) withoutComponent(ctx context.Context, component, node string) ([]api.FailoverPrediction, error) {
	c := o.Commands
	predict, known := map[string]func(*guest.Guest, api.VM) (fate, reason string){
		api.FailureUplink: o.withoutUplink, api.FailureDisk: o.withoutDisk, api.FailureLink: o.withoutReplicationLink,
	}[component]
	switch {
	case !known:
		return nil, api.Errorf(api.Usage, "unknown failure %q: use %s, %s, %s or %s", component, api.FailurePower, api.FailureUplink, api.FailureDisk, api.FailureLink)
	case node != c.Node && !slices.Contains(c.Members.Peers(), node):
		return nil, api.Errorf(api.NotFound, "%q is not a node of this cluster", node).WithHint("See `vmctl cluster status`.")
	case node != c.Node:
		peerCtx, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		list, err := api.WhatIfComponent(peerCtx, c.PeerClient(node), node, component)
		if err != nil {
			return nil, api.Errorf(api.Unreachable, "ask node %s, which would decide: %v", node, err)
		}
		return list, nil
	}
	list := []api.FailoverPrediction{}
	for _, g := range c.Guests.List() {
		if !g.ShouldRun() {
			continue
		}
		out := api.FailoverPrediction{VM: g.Name(), Node: c.Node, Fate: string(ha.KeepsRunning), Reason: "it runs on " + g.OwnerName()}
		switch {
		case g.IsOwner():
			out.Fate, out.Reason = predict(g, c.view(ctx, g))
		case g.Spec().Protection.Level == vm.ProtectNone || g.State().IsUnseated():
		case component == api.FailureLink:
			_, out.Reason = o.withoutReplicationLink(g, api.VM{})
		case component == api.FailureDisk || len(g.Spec().Bridges()) > 0:
			out.Reason += ", but would not be protected"
		}
		list = append(list, out)
	}
	return list, nil
}

func (o FailoverPredictor) withoutUplink(g *guest.Guest, v api.VM) (fate, reason string) {
	c, bridges := o.Commands, g.Spec().Bridges()
	if len(bridges) == 0 {
		return string(ha.KeepsRunning), "it has no NIC on a bridge"
	}
	if blocker := c.uplinkEvacuationBlocker(g); blocker != "" {
		return api.FateUnreachable, "it would not migrate, because " + blocker
	}
	remaining := slices.DeleteFunc(c.Members.PeerPaths(c.partnerOf(g.ID)), func(p cluster.PathStatus) bool { return !p.Up || slices.Contains(bridges, p.Interface) })
	switch {
	case cluster.ReplicationPath(remaining) >= 0 && g.Spec().HasSharedDisks():
		return api.FateMigrates, fmt.Sprintf("its live migration to %s would start after %v; if its shared storage is behind the same uplink, see `--failure %s` instead", c.Members.PartnerOf(g.ID), scheduler.UplinkLossDelay, api.FailureDisk)
	case cluster.ReplicationPath(remaining) >= 0:
		return api.FateMigrates, fmt.Sprintf("its live migration to %s would start after %v", c.Members.PartnerOf(g.ID), scheduler.UplinkLossDelay)
	case len(remaining) > 0:
		return api.FateUnreachable, "it could not migrate, because the remaining paths to the peer are reserved for heartbeats"
	case v.Protection.Level == vm.ProtectNone:
		return api.FateUnreachable, "it could not migrate, because this node reaches the peer only through the same bridge"
	}
	return api.FateIsolated, fmt.Sprintf("this node reaches the peer only through the same bridge; if that goes for the witness too, the guest fails over as in `vmctl ha what-if %s`", c.Node)
}

func (o FailoverPredictor) withoutDisk(g *guest.Guest, v api.VM) (fate, reason string) {
	peer := o.Commands.Members.PartnerOf(g.ID)
	switch covered := v.Covered(); {
	case len(g.Spec().Disks) == 0:
		return string(ha.KeepsRunning), "it has no disk"
	case v.Protection.Level == vm.ProtectNone:
		return api.FatePauses, "it is not protected"
	case covered == vm.ProtectNone:
		return api.FatePauses, "it " + unprotectedReason(v, "")
	case g.Spec().Recovery.Action == vm.RecoverLeaveStopped:
		return string(ha.StaysDown), "its recovery action is leave"
	case g.Spec().HasSharedDisks():
		return "boots", fmt.Sprintf("it would restart on %s if that node still has the shared storage, and otherwise pause until the storage is back; %s", peer, describeStorageFencing(g, v.Owner))
	case covered == vm.ProtectRestart || g.Spec().Recovery.Action == vm.RecoverRestart:
		return "boots", "it would fail over to its replica on " + peer
	}
	return "resumes", "it would fail over to its last checkpoint on " + peer
}

// withoutReplicationLink predicts the failure of the path that replication uses now.
func (o FailoverPredictor) withoutReplicationLink(g *guest.Guest, _ api.VM) (fate, reason string) {
	paths := o.Commands.Members.PeerPaths(o.Commands.partnerOf(g.ID))
	if i := cluster.ReplicationPath(paths); i >= 0 {
		paths = slices.Delete(paths, i, i+1)
	}
	fate = string(ha.KeepsRunning)
	switch i := cluster.ReplicationPath(paths); {
	case g.Spec().Protection.Level == vm.ProtectNone:
		return fate, "it is not protected, so it needs no link"
	case i >= 0:
		return fate, "replication would continue at " + paths[i].Addr + " after a short resync"
	case slices.ContainsFunc(paths, func(p cluster.PathStatus) bool { return p.Up }):
		return fate, "it would not be protected, because the remaining paths are reserved for heartbeats"
	}
	switch o.Commands.tiebreakerMode() {
	case ha.ModeFence:
		return api.FateIsolated, "there is no second path, so one node would fence the other and run all guests"
	case ha.ModePreferredNode:
		return api.FateIsolated, "there is no second path, so the preferred node would run all guests"
	}
	return fate, "it would not be protected, because there is no second path"
}

func (c *GuestCommands) tiebreakerMode() ha.TiebreakerMode {
	view, _ := c.Cluster.Cluster(context.Background())
	return ha.TiebreakerMode(view.Mode)
}

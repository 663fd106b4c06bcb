package service

import (
	"cmp"
	"context"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/vm/network"
)

// whyNoFastFailover returns why a guest that this node owns would not fail over fast now, or "" if it would.
func (c *GuestCommands) whyNoFastFailover(ctx context.Context, g *guest.Guest, v api.VM) string {
	now, partner := g.State(), c.partnerOf(g.ID)
	if why := g.Spec().WhyNoFastFailover(); why != "" || !now.IsRunning() || v.Replica == nil {
		return cmp.Or(why, "the guest does not run")
	}
	if peerInfo, received := c.RecordSyncer.PeerInfo(partner); received != 0 && !peerInfo.AnswersProbes {
		return "node " + partner + " runs a release without fast failover"
	}
	if why := cmp.Or(now.WhyNotGated(), v.Replica.Lacks); why != "" {
		return why
	}
	core, err := c.Core.GuestStatus(ctx, g.ID)
	switch {
	case err != nil || len(core.Guests) == 0:
		return "its lease record cannot be read"
	case core.Guests[0].FastFailoverObstacle != "":
		return core.Guests[0].FastFailoverObstacle
	}
	_, err = network.SinceLastSegment(nil)
	return whyProbesFail(partner, c.Members.AnswersProbes(partner), err)
}

// whyProbesFail returns why the probes would not detect a dead host, or "" if they would.
func whyProbesFail(partner string, answers bool, listConnections error) string {
	switch {
	case listConnections != nil:
		return "this host cannot tell a busy link from a dead host (" + listConnections.Error() + "); run `modprobe tcp_diag` on both hosts"
	case !answers:
		return "node " + partner + " does not answer probes"
	}
	return ""
}

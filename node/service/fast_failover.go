package service

import (
	"cmp"
	"context"

	"vmctl/node/api"
	"vmctl/node/guest"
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
	case !c.Members.AnswersProbes(partner):
		return "node " + partner + " does not answer probes"
	}
	return ""
}

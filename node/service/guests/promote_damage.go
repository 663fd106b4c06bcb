package guests

import (
	"context"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
)

// replicaDamage examines the replica that a promotion would use.
func replicaDamage(ctx context.Context, g *guest.Guest) error {
	now := g.State()
	hasRunHere := now.IsOwner() && (now.PendingFailover() == nil || now.LocalState().Epoch != 0)
	if hasRunHere || now.IsUnseated() {
		return nil
	}
	_ = g.Secondary.CheckReplicaIntact(ctx) // DamageToAccept includes the result
	return g.Secondary.DamageToAccept(ctx)
}

// damageRefusal keeps a damaged replica from outranking the partner's disks, which a promotion would set aside.
func (p *Power) damageRefusal(ctx context.Context, g *guest.Guest, damage error) error {
	refusal := api.Errorf(api.Conflict, "promote %s: its replica on node %s is damaged: %s", g.Name(), p.Node, events.JoinLines(damage.Error()))
	partner := p.Peers.PartnerOf(g.ID)
	if p.Peers.IsReachable(partner) {
		return refusal.WithHint("Node %s answers, and has the intact disks. See `vmctl ha why %s`.", partner, g.Name())
	}

	command := p.PromoteCommandFor(ctx, g)
	advice := p.viewer.View(ctx, g).Promote
	if advice != nil {
		command = advice.Command
	}
	return refusal.WithHint("Bring node %s back if you can: it has the intact disks. If it is off and lost for good, `%s` "+
		"takes the images as they are.", partner, command)
}

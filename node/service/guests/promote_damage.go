package guests

import (
	"context"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
)

// refuseDamagedReplica keeps a damaged replica from outranking the owner's disks, which a promotion would set aside.
func (p *Power) refuseDamagedReplica(ctx context.Context, g *guest.Guest) error {
	now := g.State()
	if now.IsOwner() || now.IsUnseated() {
		return nil
	}
	damage := g.Secondary.CheckReplicaIntact(ctx)
	if damage == nil {
		return nil
	}

	return api.Errorf(api.Conflict, "promote %s: its replica on node %s is damaged: %s", g.Name(), p.Node, events.JoinLines(damage.Error())).
		WithHint("Bring node %s back: it has the intact disks. If it is lost for good, restore a backup under a new name, "+
			"or create a new guest from a copy of the replica's raw images.", now.Owner())
}

package guest

import (
	"vmctl/node/model"
)

// CheckPromotable fails unless an operator may make this node's copy of another node's guest the guest's disks. The promotion and all
// advice rely on it. A damaged copy passes, because its damage can be accepted.
func (a *Manager) CheckPromotable(g *Guest) error {
	now := g.State()
	if !now.HasCopy() {
		return model.Errorf(model.Conflict, "promote %s: node %s has no replica of its disks", g.Name(), g.NodeName()).
			WithHint("Bring node %s back, or restore a backup with `vmctl backup restore %s --as NEW-NAME`.", now.Owner(), g.Name())
	}

	// Promoting a replica that has never been complete would end with the deletion of the previous one.
	if !a.IsSettled(g) && now.ReplicaRecoveryPoint().To == model.FallbackNothing {
		return model.Errorf(model.Conflict, "promote %s: the first copy of its disks to node %s is incomplete", g.Name(), g.NodeName()).
			WithHint("Bring node %s back, or restore a backup. The host of an earlier replica still has older disks, in guests/%s/disks of its state directory.",
				now.Owner(), g.ID)
	}
	return nil
}

// IsSettled reports whether the guest's present partner is known to have had a complete replica. A pair has no other partner.
func (a *Manager) IsSettled(g *Guest) bool {
	placement := g.State().Record().Placement
	return !a.host.Peers.UsesSeats() || (placement != nil && placement.Settled)
}

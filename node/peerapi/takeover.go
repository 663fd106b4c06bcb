package peerapi

import (
	"context"

	"vmctl/node/api"
)

// FindTakeover implements api.Router.
func (r Router) FindTakeover(ctx context.Context, guestName string) (owner, replicaNode string) {
	g, err := r.guests.Lookup(guestName)
	if err != nil {
		return "", ""
	}
	if replicaNode = g.Takeover.TakeoverNode(ctx); replicaNode == "" {
		return "", ""
	}
	return g.OwnerName(), replicaNode
}

// TakeOverForCommand implements api.Router.
func (r Router) TakeOverForCommand(ctx context.Context, guestName string) (isOwner bool, _ error) {
	g, err := r.guests.Lookup(guestName)
	if err != nil {
		return false, nil // the local handler reports "not found"
	}
	now := g.State()
	owner := string(now.Owner())
	switch {
	case now.IsOwner():
		if !now.ShouldRun() {
			_ = g.Takeover.AwaitStoppedTakeover(ctx) // another command may have begun one; this command's own checks report a failure
		}
		return true, nil
	case owner == "" || r.peers.IsReachable(owner) || now.IsUnseated():
		return false, nil
	}
	guestName = r.GuestName(guestName)
	err = g.Takeover.TakeOverIfStopped(ctx, "a command needs it")
	switch {
	case err == nil || (r.peers.IsRemoved(owner) && !g.IsOwner()): // some commands work without an owner that was removed
		return g.IsOwner(), nil
	case g.IsOwner():
		return false, api.Errorf(api.Failed, "take %s over from node %s: %v", guestName, owner, err).WithHint("See `vmctl ha why %s`.", guestName)
	}

	refusal := api.Errorf(api.Unreachable, "%s belongs to node %s, and that node does not answer; node %s cannot take it over: %s",
		guestName, owner, r.node, r.peers.WithVoterNames(api.AsError(err).Message))
	unfit := r.guests.CheckPromotable(g)
	if unfit != nil {
		return false, refusal.WithHint("%s", api.AsError(unfit).Hint)
	}
	if g.Secondary.DamageToAccept(ctx) != nil {
		return false, refusal.WithHint("Bring node %s back: it has the intact disks. If it is off and lost for good, "+
			"`vmctl ha promote %s --confirm-peer-off --accept-loss` on node %s takes the damaged replica as it is.", owner, guestName, r.node)
	}
	return false, refusal.
		WithHint("Bring node %s back. If it is switched off, you can run `vmctl ha promote %s --confirm-peer-off` on node %s.", owner, guestName, r.node)
}

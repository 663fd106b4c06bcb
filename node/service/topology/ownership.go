package topology

import (
	"context"
	"slices"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/guest"
	"vmctl/node/peerapi"
)

// Promote asks every other node what it knows of the guest, and then has the lease core decide.
func (t *grown) Promote(ctx context.Context, g *guest.Guest, request ha.Promote, off []string) error {
	if request.ConfirmPeerOff {
		off = append(off, t.Peers.PartnerOf(g.ID))
	}
	t.Peers.SyncAll(ctx)
	survey := t.newSurvey(off)
	type answer struct {
		node string
		seat uint64
	}
	for _, a := range cluster.AskAll(t.Peers.Reachable(), func(node string) (answer, error) {
		why, err := peerapi.Call(ctx, t.Peers, node, func(peer *api.Client, ctx context.Context) (api.FailoverExplanation, error) {
			return peer.Why(ctx, g.ID)
		})
		return answer{node, why.Seat}, err
	}) {
		survey.Newest[ha.NodeID(a.node)] = a.seat
	}
	survey.Reserved, _ = t.reservedSeat(ctx, g)
	return t.core.Promote(ctx, request, survey)
}

// PlanPromotion does not ask the other nodes for later seats, because the syncs of the guest's record tell of those.
func (t *grown) PlanPromotion(ctx context.Context, g *guest.Guest, record ha.GuestRecord) (plan PromotionPlan, isPossible bool) {
	plan.Off = slices.DeleteFunc(t.Peers.Names(), t.Peers.IsReachable)
	survey := t.newSurvey(plan.Off)
	for _, node := range t.Peers.Names() {
		if !slices.Contains(plan.Off, node) {
			survey.Newest[ha.NodeID(node)] = 0
		}
	}
	if len(plan.Off) > 0 && t.registry.SeemsAvailable() {
		survey.Reserved, plan.HasEtcd = t.reservedSeat(ctx, g)
	}

	id := seat.ID{UUID: g.ID, Number: g.State().Seat()}
	isPossible, plan.RemovesHosts = survey.Allows(ha.NodeID(t.Node), id, record)
	return plan, isPossible
}

// newSurvey returns a survey that nobody has answered yet.
func (t *grown) newSurvey(off []string) seat.Survey {
	survey := seat.Survey{Newest: map[ha.NodeID]uint64{}}
	for _, node := range off {
		survey.Off = append(survey.Off, ha.NodeID(node))
	}
	for _, m := range t.Peers.Members.Roster().Members {
		survey.Members = append(survey.Members, ha.NodeID(m.Name))
	}
	return survey
}

// reservedSeat returns nil if etcd has no entry of a guest. A rebuilt one knows only the guests whose owners have had a lease since.
func (t *grown) reservedSeat(ctx context.Context, g *guest.Guest) (_ *uint64, hasAnswered bool) {
	entries, err := t.registry.Guests(ctx)
	entry, isKnown := entries[g.ID]
	if err != nil || !isKnown {
		return nil, err == nil
	}
	return &entry.Seat, true
}

func (t *grown) LastEpochOf(ctx context.Context, o Orphan) (uint64, error) {
	if owner := o.Guest.State().Owner(); !t.Peers.IsExpelled(string(owner)) && !t.hasNoOwner(ctx, o) {
		return 0, api.Errorf(api.Conflict, "register %s: the cluster knows the guest, and node %s may run it", o.Name, o.Guest.OwnerName())
	}
	return max(o.Guest.State().Epoch(), o.Label.Epoch), nil
}

// ConfirmOwner has nothing to wait for, because a new seat ends the former one.
func (*grown) ConfirmOwner(context.Context, *guest.Guest, uint64) error { return nil }

func (t *grown) MetadataMembership() (membership guest.ClusterMembership) {
	if id := t.Peers.Members.Identity(); id != nil {
		membership.Cluster = id.Cluster
	}
	return membership
}

// hasNoOwner reports whether every node confirms that a guest of this node has no owner, as after a
// crash during its creation or removal.
func (t *grown) hasNoOwner(ctx context.Context, o Orphan) bool {
	peers := t.Peers.Names()
	if len(t.Peers.SyncAll(ctx)) < len(peers) {
		return false
	}
	now := o.Guest.State()
	if p := now.Record().Placement; now.Owner() != "" || p != nil && p.Owner != t.Node || p == nil && o.Label.Node != t.Node {
		return false
	}
	owners := cluster.AskAll(peers, func(node string) (string, error) {
		v, err := peerapi.Call(ctx, t.Peers, node, func(peer *api.Client, ctx context.Context) (api.VM, error) { return peer.VM(ctx, o.Guest.ID) })
		return v.Owner, err
	})
	return len(owners) == len(peers) && !slices.ContainsFunc(owners, func(owner string) bool { return owner != "" && owner != t.Node })
}

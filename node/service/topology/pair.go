package topology

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/peerapi"
	"vmctl/node/service"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// pair is the Topology of two nodes, or of one. Every guest has the same partner, so there is nothing to choose or to reserve.
type pair struct {
	service.Base
	core     *lease.Driver
	clientOf peerapi.ClientFunc
}

func (p *pair) PlaceGuest(_ context.Context, spec specs.Spec) (api.GuestPlacement, error) {
	return rules{&p.Base}.placeInPair(spec), nil
}

func (p *pair) ClaimNewGuest(_ context.Context, n NewGuest) (_ specs.Spec, release func(), _ error) {
	if n.IsCopy {
		n.Spec.Protection.ReplicaOn = ""
	}
	return n.Spec, func() {}, rules{&p.Base}.checkNewOwner(n)
}

func (*pair) ClaimOrphan(context.Context, specs.Spec) (release func(), _ error) {
	return func() {}, nil
}

func (*pair) ClaimName(context.Context, *guest.Guest, string) error { return nil }

func (p *pair) SyncNames(ctx context.Context) {
	p.Peers.SyncAllWithin(ctx, cluster.ThoroughSyncTimeout)
}

func (*pair) HighestEpochElsewhere(string) uint64 { return 0 }

func (*pair) PrepareChange(context.Context, *guest.Guest, specs.Spec, specs.Spec, bool) error {
	return nil
}

func (*pair) RequestPartner(context.Context, *guest.Guest, string, bool) []string { return nil }

func (p *pair) PrepareDestination(_ context.Context, g *guest.Guest, options api.MigrationOptions, status *api.Migration, _ func(api.Migration)) error {
	status.To = p.Peers.PartnerOf(g.ID) // the peer may have joined or left since the migration began
	if options.To != "" && options.To != status.To {
		return api.Errorf(api.NotFound, "no other node is named %.70q", options.To).WithHint("`vmctl cluster status` lists them.")
	}
	return nil
}

// WhyUnfit knows no reason: there is no alternative, so the operation itself finds out.
func (*pair) WhyUnfit(specs.Spec, string) string { return "" }

func (p *pair) CheckDrainable(ctx context.Context) error {
	peer, paired := p.Peers.Members.Peer()
	if !paired {
		return errors.New("this node has no partner")
	}
	if err := p.Peers.SyncWith(ctx, peer.Name); err != nil {
		return fmt.Errorf("node %s does not answer: %w", peer.Name, err)
	}
	return p.Peers.CheckAcceptsGuests(peer.Name)
}

func (*pair) NeedsPartnerForRemoval(*guest.Guest) bool { return true }

func (p *pair) Promote(ctx context.Context, g *guest.Guest, request ha.Promote, _ []string) error {
	if request.ConfirmPeerOff && !g.IsOwner() && !p.Peers.IsReachable(g.OwnerName()) {
		err := p.Peers.Members.SetOverridden(g.OwnerName(), true)
		if err != nil {
			return err
		}
	}
	return p.core.SubmitAndWait(ctx, func(id uint64) ha.Event { request.ID = id; return request })
}

func (*pair) PlanPromotion(context.Context, *guest.Guest, ha.GuestRecord) (_ PromotionPlan, isPossible bool) {
	return PromotionPlan{}, true
}

func (p *pair) LastEpochOf(ctx context.Context, o Orphan) (uint64, error) {
	if o.OthersAreOff {
		return max(o.Guest.State().Record().Epoch, o.Label.Epoch), nil
	}
	v, err := p.clientOf(p.Peers.PartnerOf(o.Guest.ID)).VM(ctx, o.Guest.ID)
	if err != nil {
		return 0, err
	}
	if v.Owner != p.Node && v.Owner != "" {
		return 0, api.Errorf(api.Conflict, "register %s: it belongs to node %s", o.Name, v.Owner).
			WithHint("`vmctl vm show %s` says more in a moment.", o.Name)
	}
	return max(v.Epoch, o.Label.Epoch), nil
}

// peerAckTimeout is how long the peer may take to learn that this node owns a newly registered
// guest. It is longer than any lease that the peer may have held.
const peerAckTimeout = 40 * time.Second

// ConfirmOwner waits until the peer knows that this node owns the guest, which cancels any failover
// that the peer was about to start.
func (p *pair) ConfirmOwner(ctx context.Context, g *guest.Guest, epoch uint64) error {
	ctx, cancel := context.WithTimeout(ctx, peerAckTimeout)
	defer cancel()
	for ctx.Err() == nil {
		if v, err := p.clientOf(p.Peers.PartnerOf(g.ID)).VM(ctx, g.ID); err == nil && v.Owner == p.Node && v.Epoch >= epoch {
			return nil
		}
		wait.Sleep(ctx, 100*time.Millisecond)
	}
	return api.Errorf(api.Unreachable, "register %s: %s has not confirmed the new owner yet", g.Name(), p.DescribePartner(g.ID)).
		WithHint("See `vmctl vm show %s`.", g.Name())
}

func (p *pair) MetadataMembership() guest.ClusterMembership {
	record, id := p.Peers.Members.MembershipAndTLSIdentity()
	if id == nil {
		return guest.ClusterMembership{}
	}
	peer, _ := record.PeerOf(p.Node)
	return guest.ClusterMembership{Cluster: id.Cluster, Peer: peer.Name}
}

func (*pair) DescribeReplica(*guest.Guest, *api.Replica) {}

func (*pair) DescribeLease(*guest.Guest, ha.LeaseCoreStatus, *api.HAGuest) {}

func (p *pair) ExplainPlacement(_ context.Context, g *guest.Guest, _ ha.LeaseCoreStatus, why *api.FailoverExplanation) error {
	rules{&p.Base}.explain(g, why)
	return nil
}

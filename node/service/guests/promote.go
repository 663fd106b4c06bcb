package guests

import (
	"context"
	"fmt"
	"slices"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/service"
	"vmctl/node/state"
)

// Promote fails a guest over to this node at an operator's request. confirmPeerOff is the
// operator's confirmation that the host of the guest's partner is powered off.
func (p *Power) Promote(ctx context.Context, guestName string, confirmPeerOff bool) (api.VM, error) {
	return p.PromoteWithHostsOff(ctx, guestName, confirmPeerOff, nil)
}

// PromoteWithHostsOff is like Promote. off names further nodes of a grown cluster that the operator has
// confirmed to be powered off.
func (p *Power) PromoteWithHostsOff(ctx context.Context, guestName string, confirmPeerOff bool, off []string) (api.VM, error) {
	return p.promote(ctx, guestName, confirmPeerOff, off, false)
}

// PromoteAcceptingLoss is like PromoteWithHostsOff, but also promotes a damaged replica.
func (p *Power) PromoteAcceptingLoss(ctx context.Context, guestName string, confirmPeerOff bool, off []string) (api.VM, error) {
	return p.promote(ctx, guestName, confirmPeerOff, off, true)
}

func (p *Power) promote(ctx context.Context, guestName string, confirmPeerOff bool, off []string, acceptsLoss bool) (api.VM, error) {
	g, err := p.Guests.Lookup(guestName)
	if err != nil {
		return api.VM{}, err
	}
	if !p.Peers.IsTrusted() { // it reaches no node, so each seems to be off
		return api.VM{}, api.Errorf(api.Unsafe, "promote %s: the cluster does not accept this node, and may run the guest elsewhere", g.Name()).
			WithHint("See `vmctl status`.")
	}
	// Refuse if this node has no disks of the guest. The lease protocol treats a missing replica
	// like an outdated one, which the operator may force, so it would take the guest from the only
	// node that has its disks.
	partner := p.Peers.PartnerOf(g.ID)
	partnerName := p.DescribePartner(g.ID)
	confirmPeerOff = confirmPeerOff || slices.Contains(off, partner)
	isPartnerOff := confirmPeerOff && !p.Peers.IsReachable(partner)
	damage := replicaDamage(ctx, g)
	if damage != nil && (!acceptsLoss || !isPartnerOff) {
		return api.VM{}, p.damageRefusal(ctx, g, damage)
	}
	if now := g.State(); now.IsUnseated() {
		return api.VM{}, api.Errorf(api.Conflict, "promote %s: its replica is on node %s", g.Name(), p.StandbyOf(now)).WithHint("Run the command there.")
	} else if isPartnerOff && !now.IsOwner() {
		if err := p.Guests.CheckPromotable(g); err != nil {
			return api.VM{}, err
		}
	}
	if damage != nil {
		err = g.Secondary.AcceptDamage()
		if err != nil {
			return api.VM{}, api.Errorf(api.Failed, "promote %s: %v", g.Name(), err)
		}
	}

	now := g.State()
	isClaimed := damage != nil && now.IsOwner() && now.HasLease() // the damage has held up a failover
	awaitsFence := now.PendingFailover() != nil && now.HasLease() && g.Spec().HasSharedDisks()
	if !isClaimed && (!awaitsFence || !confirmPeerOff || p.Peers.IsReachable(partner)) {
		request := ha.Promote{Guest: ha.GuestID(g.ID), ConfirmPeerOff: confirmPeerOff, AcceptOutdated: confirmPeerOff}
		err = p.topology.Current().Promote(ctx, g, request, off)
	}
	if err != nil {
		return api.VM{}, p.promoteError(ctx, g, confirmPeerOff, err)
	}
	g.Secondary.Shared.ConfirmFormerOwnerOff(g.State().Epoch())
	guestName = g.Name()
	p.planner.Submit(scheduler.UserRequestedStart{ID: ha.GuestID(g.ID)}) // promotion implies that the guest should run
	text := fmt.Sprintf("a user promoted %s manually and confirmed that %s is off", guestName, partnerName)
	if damage != nil {
		text += ", and accepted that the replica is damaged: " + events.JoinLines(damage.Error())
	}
	p.Journal.Record(events.Warning, "promoted-by-hand", guestName, text)
	ctx, cancel := context.WithTimeout(ctx, guest.StartTimeout)
	defer cancel()
	err = g.Await(ctx, func(s *state.State) bool {
		return s.PendingFailover() == nil && (s.IsRunning() || !s.ShouldRun() || s.FailureReason() != "")
	})
	if err != nil {
		return api.VM{}, api.Errorf(api.Failed, "promote %s: this node owns the guest now, but the guest did not run after %s", guestName, guest.StartTimeout)
	}
	return p.viewer.View(ctx, g), nil
}

// promoteError adds the guest's name and a hint to the lease core's refusal.
func (p *Power) promoteError(ctx context.Context, g *guest.Guest, confirmed bool, err error) error {
	e := *api.AsError(err)
	e.Message = "promote " + g.Name() + ": " + p.Peers.WithVoterNames(e.Message)
	switch {
	case e.Code == api.Unsafe && !confirmed:
		e.Hint = p.confirmationHint(ctx, g)
	case e.Code == api.Unsafe, e.Code == api.Conflict:
		e.Hint = fmt.Sprintf("See `vmctl ha why %s`.", g.Name())
	}
	return &e
}

// confirmationHint leaves a promotion that needs more than the partner's confirmation to `ha why`, which says what it costs.
func (p *Power) confirmationHint(ctx context.Context, g *guest.Guest) string {
	advice := p.viewer.View(ctx, g).Promote
	if advice != nil && advice.Command != service.PromoteCommandLine(g.Name()) {
		return fmt.Sprintf("`vmctl ha why %s` prints the command, and names the hosts that must be off.", g.Name())
	}
	return fmt.Sprintf("Make sure that %s is switched off, then run `%s`.", p.DescribePartner(g.ID), service.PromoteCommandLine(g.Name()))
}

package topology

import (
	"context"
	"fmt"
	"slices"

	"vmctl/ha/placement"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/model"
	"vmctl/vm/specs"
)

// This file knows why a working replica should leave its node: the node is drained, or breaks a placement rule.

// misplacedReplica is a finding of watchRules.
type misplacedReplica struct {
	node  string
	cause string // "" if no other node would do better
}

// whyMisplaced returns the rule that a guest's partner breaks and another node would keep, or "".
func (t *grown) whyMisplaced(ctx context.Context, g *guest.Guest, at placement.Guest, all []placement.Guest) string {
	label := rules{&t.Base}.missingLabel(g.Spec(), at.Replica)
	breaches := slices.DeleteFunc(placement.Breaches(all, at), func(b placement.Breach) bool { return b.Failed != at.Owner })
	if label == "" && len(breaches) == 0 {
		return ""
	}
	switch choice, err := t.choosePartner(t.requestFor(ctx, g, ""), nil); {
	case err != nil || choice.Host == at.Replica:
	case label != "":
		return fmt.Sprintf("node %s lacks its host label %s", at.Replica, label)
	case len(choice.Conflicts) < len(breaches):
		return fmt.Sprintf("it stays apart from %s, which is on node %s", breaches[0].Other, at.Replica)
	}
	return ""
}

// hasBetterHost reports whether a guest's rules would hold better on another node than on that of its replica.
func (t *grown) hasBetterHost(ctx context.Context, g *guest.Guest) bool {
	r := rules{&t.Base}
	return t.whyMisplaced(ctx, g, r.position(g), r.positions()) != ""
}

// HasBetterHost reports whether a protected guest that leaves this node should go to another node than its partner.
func (s *Service) HasBetterHost(ctx context.Context, g *guest.Guest) bool {
	return s.Peers.Members.IsGrown() && s.grown.hasBetterHost(ctx, g)
}

// whyReplicaLeaves returns why the placer should move a replica that still protects its guest, or "".
func (t *grown) whyReplicaLeaves(g *guest.Guest) string {
	now := g.State()
	partner, policy := now.Partner(), now.Record().Spec.Recovery
	switch {
	case t.Peers.Monitor.DrainsReplicas(partner):
		return "node " + partner + " is drained of its replicas"
	case t.Guests.PlacementHold() != "" && t.Peers.Info(partner).Maintenance: // an upgrade reboots it
		return ""
	case t.Peers.Monitor.MemberState(partner) == model.MemberDown && t.Peers.Silence(partner) == 0 && needsSeed(now):
		// Without a seed, the move would give up a replica that needs only a short resync after a reboot.
		return "node " + partner + " shuts down"
	case policy.Failback == specs.FailbackWhenSynced && policy.Home == partner: // the placer would bring the replica back
		return ""
	}
	if found := t.misplaced.Load(); found != nil && (*found)[g.ID].node == partner {
		return (*found)[g.ID].cause
	}
	return ""
}

// DependentGuests returns the guests of other nodes whose protection depends on this one.
func (s *Service) DependentGuests() []*guest.Guest {
	return slices.DeleteFunc(s.Guests.List(), func(g *guest.Guest) bool {
		now := g.State()
		p, hasData := now.Record().Placement, now.ShouldRun() || now.LocalState().HasDisks()
		return p == nil || p.Owner != s.Node && p.Partner != s.Node || now.IsOwner() || !g.HasConfiguredProtection() || !hasData
	})
}

// HasReplicaElsewhere reports whether another node has a complete replica of a guest that this node does not own.
func (s *Service) HasReplicaElsewhere(g *guest.Guest) bool {
	p := g.State().Record().Placement
	return p != nil && p.Owner != s.Node && p.Partner != s.Node && p.Settled
}

// WhyReplicaStays returns why a guest's owner cannot move its replica off this node, or "".
func (s *Service) WhyReplicaStays(ctx context.Context, g *guest.Guest) string {
	now := g.State()
	owner, p := now.OwnerName(), now.Record().Placement
	switch problem, _ := s.grown.registry.Health(); {
	case now.IsOwner():
		return "it has failed over to this node"
	case !s.Peers.IsReachable(owner):
		return "its owner " + owner + " does not answer"
	case p != nil && p.Owner != s.Node && p.Partner != s.Node: // the new replica is being completed
		return ""
	case s.Guests.PlacementHold() != "" && s.Self.Record().Down && s.Self.InMaintenance():
		return s.Guests.PlacementHold()
	case now.Record().OwnProtection().ReplicaOn == s.Node:
		return "it has --replica-on " + s.Node
	case problem != "":
		return problem
	}
	r := s.grown.requestFor(ctx, g, "")
	r.owner = owner
	if _, err := s.grown.choosePartner(r, nil); err != nil {
		return api.AsError(err).Message
	}
	return ""
}

// WarningsForAbsence describes what the other nodes cannot do while this one is off, although they have all replicas.
func (s *Service) WarningsForAbsence() []string {
	others := s.rules().availablePeers()
	if roster := s.Peers.Members.Roster(); !roster.IsActive() || roster.Witness != "" || len(others) != 2 {
		return nil
	}
	return []string{fmt.Sprintf("while node %s is off, nodes %s and %s have no witness, so a failover between them needs `vmctl ha promote`; "+
		"a witness would cast that vote", s.Node, others[0], others[1])}
}

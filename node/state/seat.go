package state

import (
	"vmctl/ha"
	"vmctl/node/records"
)

// Seat returns the number of the guest's seat: its membership in one pair of nodes.
func (s State) Seat() uint64 { return s.seat }

// IsUnseated reports whether this node is outside the guest's pair.
func (s State) IsUnseated() bool { return s.unseated }

// Partner returns the other node of the guest's pair or, outside that pair, the guest's owner.
func (s State) Partner() string {
	if s.unseated {
		return string(s.owner)
	}
	return s.partner
}

// DescribePartner names the guest's partner for a message, as in "node b".
func (s State) DescribePartner() string {
	if s.Partner() == "" {
		return "the guest's partner"
	}
	return "node " + s.Partner()
}

// DescribePartner is like State.DescribePartner.
func (g *Guest) DescribePartner() string { return g.State().DescribePartner() }

// SetSeat records that this node is the owner or the standby in the given seat.
func (g *Guest) SetSeat(number uint64, partner string) {
	if s := g.State(); s.seat != number || s.partner != partner || s.unseated {
		g.update(func(s *State) { s.seat, s.partner, s.unseated = number, partner, false })
	}
}

// LeaveSeat kills the guest if it runs here, and records that this node is outside its pair.
func (g *Guest) LeaveSeat() {
	now := g.State()
	if now.unseated {
		return
	}
	if now.machine != nil {
		_ = now.machine.Guard().KillQEMUDirectly()
	}
	g.update(func(s *State) {
		if s.IsOwner() {
			s.owner = ""
		}
		s.unseated, s.partner, s.verdict = true, "", ha.DecisionExplanation{}
		s.deadline, s.arm, s.failover, s.plan, s.detached, s.attached = 0, 0, nil, nil, false, false
		s.followPlacement()
	})
}

// followPlacement takes the owner from the guest's record, on a node that has no lease record. Only
// the lease core makes this node the owner.
func (s *State) followPlacement() {
	if p := s.record.Placement; s.unseated && p != nil && p.Owner != string(s.self) && s.record.Epoch >= s.epoch {
		s.owner, s.epoch = ha.NodeID(p.Owner), s.record.Epoch
	}
}

// placement returns the Placement that the owner writes into the guest's record, in place of old.
func (s *State) placement(old *records.Placement) *records.Placement {
	if !s.IsOwner() || s.partner == "" || old != nil && old.Seat > s.seat {
		return old
	}
	next := records.Placement{Seat: s.seat, Owner: string(s.self), Partner: s.partner}
	if old != nil && old.Seat == s.seat {
		if next.Settled = old.Settled; old.Owner == next.Owner {
			next.Reason = old.Reason
		}
	}
	return &next
}

// HasStalePlacement reports whether this node owns the guest, but the guest's record does not say so
// for the current seat yet.
func (s *State) HasStalePlacement() bool {
	old, next := s.record.Placement, s.placement(s.record.Placement)
	return next != nil && (old == nil || *old != *next)
}

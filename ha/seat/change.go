package seat

import "vmctl/ha"

// Goal is the desired placement of a guest's replica. A wrong or stale goal costs a resync, but is safe.
type Goal struct {
	UUID    string
	Partner ha.NodeID // needs AddPair
	Level   ha.ProtectionLevel
	// Reserved is the highest seat number that the cluster's registry has stored for the guest. The guest stays in
	// its pair until the next seat is reserved, because Promote relies on that.
	Reserved uint64
}

// Advance takes one step towards a goal, if this host owns the guest. The caller repeats it regularly. Advance keeps
// no state, so a change of pair can be interrupted, resumed or abandoned at any step.
func (n *Node) Advance(now ha.Time, goal Goal) Output {
	s, live := n.Current(goal.UUID)
	if !live || s.Record.Owner != n.setup.Self || s.Record.Taking {
		return Output{}
	}
	level := goal.Level
	moves := goal.Partner != s.Partner && n.cores[goal.Partner] != nil && (goal.Reserved > s.ID.Number || n.mutant == mutantNoReservation)
	if moves {
		level = ha.LevelNone
	}
	switch {
	case s.Record.Level != level:
		return n.step(now, input{s.Partner, ha.SetLevel{Guest: s.Record.Guest, Level: level}})
	case !moves || !n.isUnclaimable(s):
		return Output{}
	}
	// The new seat starts unprotected. With a level it could fail over before the guard enforces a lease.
	next := ha.GuestRecord{Guest: s.ID.Next().Guest(), Epoch: s.Record.Epoch, Run: s.Record.Run, Level: ha.LevelNone}
	if n.mutant == mutantUnarmed {
		next.Level = goal.Level
	}
	return n.step(now, input{goal.Partner, ha.AddGuest{Record: next}}, input{s.Partner, ha.RemoveGuest{Guest: s.Record.Guest}})
}

// isUnclaimable reports whether the standby or the third vote has stored that the seat cannot fail over.
func (n *Node) isUnclaimable(s Seat) bool {
	status := n.cores[s.Partner].StatusForGuest(s.Record.Guest).Guests[0]
	return status.Arbiter == "" && status.Bound == "" && status.Deadline == ha.Forever || n.mutant == mutantNoWait
}

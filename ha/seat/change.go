package seat

import (
	"fmt"
	"slices"

	"vmctl/ha"
)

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
	if s.Record.NextStandby != "" {
		out, _ := n.succeed(now, s.Partner)
		return out
	}
	level, moves := goal.Level, n.isMove(s, goal)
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

// isMove reports whether a goal asks for another partner, and has the reservation for it.
func (n *Node) isMove(s Seat, goal Goal) bool {
	return goal.Partner != s.Partner && n.cores[goal.Partner] != nil && (goal.Reserved > s.ID.Number || n.mutant == mutantNoReservation)
}

// isUnclaimable reports whether the standby or the third vote has stored that the seat cannot fail over.
func (n *Node) isUnclaimable(s Seat) bool {
	status := n.cores[s.Partner].StatusForGuest(s.Record.Guest).Guests[0]
	return status.Arbiter == "" && status.Bound == "" && status.Deadline == ha.Forever || n.mutant == mutantNoWait
}

// Survey is what the cluster knows about a guest. The caller collects it after the hosts in Off were powered off.
type Survey struct {
	Members []ha.NodeID          // without expelled hosts, which never return
	Newest  map[ha.NodeID]uint64 // Node.Newest of each member that has answered
	Off     []ha.NodeID          // members that the operator has confirmed to be powered off
	// Reserved is a linearizable read of Goal.Reserved, or nil if the registry is unavailable.
	Reserved *uint64
}

// Promote is a manual failover. It is not enough that the partner is off: while this host was cut off, the guest may
// have changed its pair and failed over there.
func (n *Node) Promote(now ha.Time, request ha.Promote, survey Survey) Output {
	id := Of(request.Guest)
	s, live := n.Current(id.UUID)
	if !live || s.ID != id {
		return refusal(s.Partner, request, "this host has no current replica of the guest")
	}
	if reason := survey.objection(n.setup.Self, id, s.Record); reason != "" && n.mutant != mutantPromoteInPair {
		return refusal(s.Partner, request, reason)
	}
	return n.step(now, input{s.Partner, request})
}

// Allows reports whether Promote would accept the survey for a seat, and whether the hosts in Off must be expelled for that.
func (s Survey) Allows(self ha.NodeID, id ID, record ha.GuestRecord) (isAllowed, needsExpulsion bool) {
	if s.objection(self, id, record) == "" {
		return true, false
	}

	s.Members = slices.DeleteFunc(slices.Clone(s.Members), func(member ha.NodeID) bool { return slices.Contains(s.Off, member) })
	isAllowed = s.objection(self, id, record) == ""
	return isAllowed, isAllowed
}

func (s Survey) objection(self ha.NodeID, id ID, record ha.GuestRecord) string {
	if !slices.Contains(s.Members, self) {
		return "this host is not a member of the cluster"
	}
	for _, member := range s.Members {
		switch newest, answered := s.Newest[member]; {
		case newest > id.Number:
			return fmt.Sprintf("%s knows that the guest has left this host's pair; promote it on the host of its current replica", member)
		case answered || member == self:
		case !slices.Contains(s.Off, member):
			return fmt.Sprintf("%s does not answer and may run the guest; power that host off, then confirm it", member)
		case s.Reserved == nil || *s.Reserved != id.Number:
			return fmt.Sprintf("the guest may have changed its pair, and %s would then run it again; "+
				"start that host, or add --remove-off-hosts to remove it from the cluster for good", member)
		}
	}
	if next := record.NextStandby; record.Owner != self && next != "" && slices.Contains(s.Members, next) {
		return fmt.Sprintf("the guest's replica has moved to %s; promote it there", next)
	}
	return ""
}

func refusal(partner ha.NodeID, request ha.Promote, reason string) Output {
	if request.ID == 0 {
		return Output{}
	}
	return Output{Actions: []Action{{partner, ha.Reply{ID: request.ID, Code: ha.CodeUnsafe, Text: "not promoting: " + reason}}}}
}

package seat

import (
	"slices"

	"vmctl/ha"
)

// Cede begins a change of pair during which the guest can fail over at every instant. goal.Partner must have every
// acknowledged write; see ha.Cede for the caller's duties. Once the seat is ceded, the change cannot be abandoned, and
// Advance or the next ha.Tick completes it. Cede does nothing if it is not possible.
func (n *Node) Cede(now ha.Time, goal Goal) Output {
	s, live := n.Current(goal.UUID)
	if !live || !n.isMove(s, goal) {
		return Output{}
	}
	request := ha.Cede{Guest: s.Record.Guest, Standby: goal.Partner}
	if next := n.cores[goal.Partner].StatusForGuest("").Cluster; next.Mode == ha.ModeWitness {
		request.Arbiter = next.Witness
	}
	return n.step(now, input{s.Partner, request})
}

// succeed replaces one ceded seat of this host with its successor, in one transaction. ok is false if none is due.
func (n *Node) succeed(now ha.Time, partner ha.NodeID) (_ Output, ok bool) {
	due := n.cores[partner].Successions()
	if n.mutant == mutantSucceedAtOnce {
		for _, g := range n.cores[partner].Status().Guests {
			if g.NextStandby != "" && !g.Gone {
				due = append(due, ha.Succession{Ceded: g.GuestRecord})
			}
		}
	}
	for _, s := range due {
		if s.Ceded.Owner != n.setup.Self || n.AddPair(now, s.Ceded.NextStandby) != nil {
			continue
		}
		id, inputs := Of(s.Ceded.Guest), []input{{partner, ha.EndCededSeat{Guest: s.Ceded.Guest}}}
		if n.Newest(id.UUID) == id.Number { // otherwise the next standby has taken the guest over meanwhile
			inputs = append(inputs, input{s.Ceded.NextStandby, ha.AddSuccessor{Guest: id.Next().Guest(), Succession: s}})
		}
		return n.step(now, inputs...), true
	}
	return Output{}, false
}

// relay tells the next standbys of the seats that a silent partner has ceded.
func (n *Node) relay(partner ha.NodeID) (actions []Action) {
	for _, s := range n.cores[partner].Successions() {
		if id := Of(s.Ceded.Guest); s.Ceded.Owner == partner && n.Newest(id.UUID) == id.Number && n.mutant != mutantNoRelay {
			message := ha.Heartbeat{From: n.setup.Self, Ceded: []ha.GuestRecord{s.Ceded}}
			actions = append(actions, Action{s.Ceded.NextStandby, ha.Send{To: s.Ceded.NextStandby, Message: message}})
		}
	}
	return actions
}

// inherit makes this host the standby of a seat that the former standby has relayed. The sender repeats the message.
func (n *Node) inherit(now ha.Time, m ha.Heartbeat) Output {
	i := slices.IndexFunc(m.Ceded, func(r ha.GuestRecord) bool {
		next := Of(r.Guest).Next()
		_, held := n.guests[next.UUID].find(next.Number)
		return r.Standby == m.From && r.NextStandby == n.setup.Self && !held && n.Newest(next.UUID) <= next.Number
	})
	if i < 0 || n.AddPair(now, m.Ceded[i].Owner) != nil {
		return Output{}
	}
	r := m.Ceded[i]
	return n.step(now, input{r.Owner, ha.AddSuccessor{Guest: Of(r.Guest).Next().Guest(), Succession: ha.Succession{Ceded: r}}})
}

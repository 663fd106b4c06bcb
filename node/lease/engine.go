package lease

import (
	"vmctl/ha"
	"vmctl/ha/seat"
)

// engine is a node's lease state machine: a *seat.Node in a grown cluster, and a *singleCore otherwise.
type engine interface {
	Partners() []ha.NodeID
	Core(partner ha.NodeID) *ha.LeaseCore
	Current(uuid string) (seat.Seat, bool)
	Step(now ha.Time, partner ha.NodeID, event ha.Event) seat.Output
	PersistFailed(now ha.Time, reason string) []seat.Action
}

// singleCore is the engine of a pair or a standalone node. A guest has one seat, whose number is 0
// unless the pair was once a cluster.
type singleCore struct {
	core  *ha.LeaseCore
	peer  ha.NodeID
	seats map[string]seat.ID // by UUID; only those with a number
}

func newSingleCore(core *ha.LeaseCore) *singleCore {
	status := core.Status()
	s := &singleCore{core: core, peer: otherNode(status.Self, status.Cluster.Nodes), seats: map[string]seat.ID{}}
	for _, g := range status.Guests {
		s.track(g.Guest)
	}
	return s
}

func otherNode(self ha.NodeID, nodes [2]ha.NodeID) ha.NodeID {
	if nodes[0] == self {
		return nodes[1]
	}
	return nodes[0]
}

func (s *singleCore) track(guest ha.GuestID) {
	if id := seat.Of(guest); id.Number != 0 {
		s.seats[id.UUID] = id
	} else {
		delete(s.seats, id.UUID)
	}
}

func (s *singleCore) Partners() []ha.NodeID        { return []ha.NodeID{s.peer} }
func (s *singleCore) Core(ha.NodeID) *ha.LeaseCore { return s.core }

// Current returns a seat for every UUID, because the core itself refuses requests about unknown guests.
func (s *singleCore) Current(uuid string) (seat.Seat, bool) {
	return seat.Seat{ID: seat.ID{UUID: uuid, Number: s.seats[uuid].Number}, Partner: s.peer}, true
}

func (s *singleCore) Step(now ha.Time, _ ha.NodeID, event ha.Event) (out seat.Output) {
	for _, action := range s.core.Step(now, event) {
		list := &out.Writes
		switch a := action.(type) {
		case ha.PersistCluster:
			s.peer = otherNode(s.core.StatusForGuest("").Self, a.Cluster.Nodes)
		case ha.PersistGuestRecord:
			s.track(a.Record.Guest)
		case ha.EraseGuestRecord:
		default:
			list = &out.Actions
		}
		*list = append(*list, seat.Action{Partner: s.peer, Action: action})
	}
	return out
}

func (s *singleCore) PersistFailed(now ha.Time, reason string) []seat.Action {
	return s.Step(now, "", ha.PersistFailed{Err: reason}).Actions
}

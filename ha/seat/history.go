package seat

import (
	"maps"
	"slices"
	"strconv"
	"strings"

	"vmctl/ha"
)

// Seat is a host's record of a guest in one pair.
type Seat struct {
	ID      ID
	Partner ha.NodeID
	Record  ha.GuestRecord
}

// history is what a host has stored about one guest. It is immutable, so that a step can be undone.
type history struct {
	floor uint64 // all seats below it have ended
	seats []Seat
}

func (h history) find(number uint64) (Seat, bool) {
	if i := slices.IndexFunc(h.seats, func(s Seat) bool { return s.ID.Number == number }); i >= 0 {
		return h.seats[i], true
	}
	return Seat{}, false
}

func (h history) without(id ID) history {
	return history{h.floor, slices.DeleteFunc(slices.Clone(h.seats), func(s Seat) bool { return s.ID == id })}
}

func (h history) with(s Seat) history { return history{h.floor, append(h.without(s.ID).seats, s)} }

func (h history) ended(id ID) history { return history{max(h.floor, id.Number+1), h.without(id).seats} }

func (h history) newest() uint64 {
	newest := h.floor
	for _, s := range h.seats {
		newest = max(newest, s.ID.Number)
	}
	return newest
}

func (h history) current() (Seat, bool) {
	s, found := h.find(h.newest())
	return s, found && !s.Record.Gone
}

// Current returns the guest's seat in which this host is the owner or the standby, as far as it knows. A starting
// agent kills a guest's QEMU unless it owns that seat at the QEMU's epoch.
func (n *Node) Current(uuid string) (Seat, bool) { return n.guests[uuid].current() }

// Newest returns the number below which this host knows all of a guest's seats to have ended.
func (n *Node) Newest(uuid string) uint64 { return n.guests[uuid].newest() }

// HasRetired reports whether this host will never use a seat again. Once both hosts of the pair say so, a third vote
// may get ha.ForgetGuest. The answer never reverts, so it cannot be stale.
func (n *Node) HasRetired(id ID) bool {
	_, held := n.guests[id.UUID].find(id.Number)
	return !held && id.Number < n.guests[id.UUID].floor
}

func (n *Node) update(uuid string, h history) {
	if _, saved := n.before[uuid]; !saved {
		n.before[uuid] = n.guests[uuid]
	}
	n.guests[uuid] = h
}

// trackWrite applies an action to the histories, and reports whether it is a write.
func (n *Node) trackWrite(partner ha.NodeID, action ha.Action) bool {
	switch write := action.(type) {
	case ha.PersistGuestRecord:
		id := Of(write.Record.Guest)
		n.update(id.UUID, n.guests[id.UUID].with(Seat{id, partner, write.Record}))
	case ha.EraseGuestRecord:
		id := Of(write.Guest)
		if s, _ := n.guests[id.UUID].find(id.Number); s.Partner == partner && s.Record.Gone { // otherwise it corrects a failed write
			n.update(id.UUID, n.guests[id.UUID].ended(id))
		}
	case ha.PersistCluster:
	default:
		return false
	}
	return true
}

// screen removes retired seats from a heartbeat. A core accepts any guest that it does not know, so a delayed
// heartbeat would revive them.
func (n *Node) screen(event ha.Event) ha.Event {
	received, _ := event.(ha.Received)
	heartbeat, ok := received.Message.(ha.Heartbeat)
	if !ok {
		return event
	}
	for _, r := range heartbeat.Renewals {
		id := Of(r.Guest)
		if _, held := n.guests[id.UUID].find(id.Number); r.Gone && !held { // the core acknowledges it without a write
			n.update(id.UUID, n.guests[id.UUID].ended(id))
		}
	}
	heartbeat.Renewals = slices.DeleteFunc(slices.Clone(heartbeat.Renewals), func(r ha.GuestRecord) bool {
		return !r.Gone && n.HasRetired(Of(r.Guest)) && n.mutant != mutantNoFloor
	})
	return ha.Received{Message: heartbeat}
}

// changes returns the floors that the step has raised, and the seats that it has ended.
func (n *Node) changes() (floors, ended []ID) {
	if len(n.before) == 0 {
		return nil, nil
	}
	for _, uuid := range slices.Sorted(maps.Keys(n.before)) {
		before, after := n.before[uuid], n.guests[uuid]
		if after.floor > before.floor {
			floors = append(floors, ID{uuid, after.floor})
		}
		was, wasLive := before.current()
		is, isLive := after.current()
		continues := is.ID == was.ID || is.Record.Owner == n.setup.Self && is.Record.Epoch == was.Record.Epoch
		if wasLive && !(isLive && continues) {
			ended = append(ended, was.ID)
		}
	}
	return floors, ended
}

// Supersede records that a seat exists, or has existed, which ends all earlier seats of its guest. A host learns
// that way of a change of pair that it has missed, even if its former partner never returns.
func (n *Node) Supersede(now ha.Time, id ID) Output {
	clear(n.before)
	if h := n.guests[id.UUID]; id.Number > h.floor {
		n.update(id.UUID, history{id.Number, h.seats})
	}
	return n.finishStep(now, nil)
}

// Retire records a third vote's report that a seat has ended. A host that has taken its predecessor's name, or whose
// cluster has shrunk and grown again, has no floors and would never retire that seat. The report ends no seat of this host.
func (n *Node) Retire(now ha.Time, id ID) Output {
	if len(n.guests[id.UUID].seats) > 0 {
		return Output{}
	}
	return n.Supersede(now, id.Next())
}

// DropPair deletes the core of a partner that never returns, unless it has a current seat. The caller's store function
// deletes the core's stored state and raises the floors, in one transaction.
func (n *Node) DropPair(partner ha.NodeID, store func(seats []ID) error) (dropped bool, err error) {
	if n.cores[partner] == nil || len(n.unsynced) > 0 {
		return false, nil
	}
	var seats []ID
	for _, held := range n.cores[partner].Status().Guests {
		id := Of(held.Guest)
		if current, live := n.Current(id.UUID); live && current.ID == id {
			return false, nil
		}
		seats = append(seats, id)
	}
	if err := store(seats); err != nil {
		return false, err
	}
	for _, id := range seats {
		n.guests[id.UUID] = n.guests[id.UUID].ended(id)
	}
	delete(n.cores, partner)
	return true, nil
}

// ID identifies a seat. Each change of pair increases Number by one.
type ID struct {
	UUID   string
	Number uint64
}

// Guest returns the ID under which a pair's voters know the seat. That of seat 0 is the plain UUID, so the records
// of a two-node cluster are valid as they are.
func (id ID) Guest() ha.GuestID {
	if id.Number == 0 {
		return ha.GuestID(id.UUID)
	}
	return ha.GuestID(id.UUID + "#" + strconv.FormatUint(id.Number, 10))
}

// Next returns the seat that follows id.
func (id ID) Next() ID { return ID{id.UUID, id.Number + 1} }

// Of is the inverse of ID.Guest.
func Of(guest ha.GuestID) ID {
	if uuid, digits, found := strings.Cut(string(guest), "#"); found {
		if number, err := strconv.ParseUint(digits, 10, 63); err == nil && digits[0] != '0' {
			return ID{uuid, number}
		}
	}
	return ID{UUID: string(guest)}
}

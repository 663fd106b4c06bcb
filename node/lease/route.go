package lease

import (
	"slices"

	"vmctl/ha"
	"vmctl/ha/seat"
)

// The agent names a guest by its UUID, and a lease core by the ID of its seat. This file translates,
// so that nothing that was meant for one seat takes effect in another.

// guestEvents is what the Driver remembers about a guest's current seat.
type guestEvents struct {
	seat seat.ID
	// publicArm stands for the core's request arm. The numbers of two cores can be equal.
	arm, publicArm uint64
	// A reloaded core needs these events again, but their senders report only changes.
	report  *ha.StandbyReplicaReport
	replica *ha.ReplicaState
	// openRequest is the last OutputGated, if it asks to open the gate. The sender repeats one that reports a closed gate.
	openRequest *ha.OutputGated
}

func uuidOf(id ha.GuestID) ha.GuestID { return ha.GuestID(seat.Of(id).UUID) }

func (d *Driver) isCurrent(id seat.ID) bool {
	current, live := d.engine.Current(id.UUID)
	return live && current.ID == id
}

// enterSeat returns the memory of a seat, and discards that of the guest's previous one.
func (d *Driver) enterSeat(id seat.ID) *guestEvents {
	if g := d.guests[id.UUID]; g == nil || g.seat != id {
		d.forgetSeat(id.UUID)
		d.guests[id.UUID] = &guestEvents{seat: id}
	}
	return d.guests[id.UUID]
}

var guestAlarms = []ha.AlarmKind{ha.AlarmUnprotected, ha.AlarmLeaseExpiring, ha.AlarmLeaseExpired, ha.AlarmFailoverClaimUnanswered, ha.AlarmNotTakenOver}

func (d *Driver) forgetSeat(uuid string) {
	if d.guests[uuid] == nil {
		return
	}
	delete(d.guests, uuid)
	for _, kind := range guestAlarms {
		d.handlers.OnNotice(ha.Alarm{Kind: kind, Guest: ha.GuestID(uuid)})
	}
}

// endSeat takes a guest out of a seat that has ended, unless this node has ended it by removing the guest.
func (d *Driver) endSeat(id seat.ID, writes []seat.Action) {
	d.forgetSeat(id.UUID)
	isOwnRemoval := slices.ContainsFunc(writes, func(w seat.Action) bool {
		stored, _ := w.Action.(ha.PersistGuestRecord)
		return stored.Record.Guest == id.Guest() && stored.Record.Gone && stored.Record.Owner == d.self
	})
	if !isOwnRemoval {
		d.handlers.Guests.LeaveSeat(id.UUID)
	}
}

func (d *Driver) publicArm(id seat.ID, arm uint64) uint64 {
	if arm == 0 {
		return 0
	}
	g := d.enterSeat(id)
	if g.arm != arm {
		d.lastArm++
		g.arm, g.publicArm = arm, d.lastArm
	}
	return g.publicArm
}

// route addresses an event to a core and a seat. ok is false if the event must be dropped.
func (d *Driver) route(in input) (_ input, ok bool) {
	ok = true
	// resolve replaces a UUID with the ID of the current seat.
	resolve := func(guest *ha.GuestID, requestID uint64) seat.ID {
		current, live := d.engine.Current(string(*guest))
		if *guest, in.partner, ok = current.ID.Guest(), current.Partner, live; !live {
			d.execute("", ha.Reply{ID: requestID, Code: ha.CodeNotFound, Text: "this node neither owns the guest nor has its replica"})
		}
		return current.ID
	}
	switch e := in.event.(type) {
	case ha.Received:
		ok = d.receive(in.partner, e.Message)
	case ha.RemoveGuest:
		resolve(&e.Guest, e.ID)
		in.event = e
	case ha.SetRun:
		resolve(&e.Guest, e.ID)
		in.event = e
	case ha.SetLevel:
		resolve(&e.Guest, e.ID)
		in.event = e
	case ha.Switchover:
		resolve(&e.Guest, e.ID)
		in.event = e
	case ha.Promote:
		resolve(&e.Guest, e.ID)
		in.event = e
	case ha.TakeOverStopped:
		resolve(&e.Guest, e.ID)
		in.event = e
	case ha.QueryStopped:
		resolve(&e.Guest, e.ID)
		in.event = e
	case ha.TakeOverCompleted:
		resolve(&e.Guest, 0)
		in.event = e
	case ha.ReplicaState:
		asSent := e
		if id := resolve(&e.Guest, 0); ok {
			d.enterSeat(id).replica = &asSent
		}
		in.event = e
	case ha.OutputGated:
		asSent := e
		if id := resolve(&e.Guest, 0); ok && !e.Gated {
			d.enterSeat(id).openRequest = &asSent
		} else if ok {
			d.enterSeat(id).openRequest = nil
		}
		in.event = e
	case ha.GuardEnforcesLease:
		g := d.guests[resolve(&e.Guest, 0).UUID]
		if ok = ok && g != nil && g.publicArm == e.EnforcementRequestID; ok {
			e.EnforcementRequestID = g.arm
		}
		in.event = e
	case ha.StandbyReplicaReport: // it names the seat that has written the replica
		id := seat.Of(e.Guest)
		current, _ := d.engine.Current(id.UUID)
		if in.partner, ok = current.Partner, d.isCurrent(id); ok {
			d.enterSeat(id).report = &e
		}
	case ha.AddGuest, ha.SetCluster:
		if ok = d.seats == nil || in.partner != ""; !ok {
			d.execute("", ha.Reply{ID: d.nextID, Code: ha.CodeConflict, Text: "the cluster has just grown; try again"})
		}
	}
	return in, ok
}

// Replay gives a reloaded state machine the reports that the previous one had received. It must be
// called on the state machine's goroutine.
func (d *Driver) Replay() {
	for _, g := range d.guests {
		if g.arm, g.publicArm = 0, 0; !d.isCurrent(g.seat) {
			continue
		}
		if g.report != nil {
			d.step(input{event: *g.report})
		}
		if g.replica != nil {
			d.step(input{event: *g.replica})
		}
		if g.openRequest != nil {
			d.step(input{event: *g.openRequest})
		}
	}
}

package node

import (
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/node/service"
	"vmctl/node/state"
)

// lastsFrom is how long guests may wait for another voter to store who guards them, before
// people hear of it: it takes a moment each time that a guest gets protection.
const lastsFrom = 3 * time.Second

// early holds alarms of the lease core back that may be over before anybody can read them,
// or about a guest that its user does not want protected: one that is moved is, meanwhile.
type early struct {
	mu   sync.Mutex
	held map[alarmOf]heldBack
}

type alarmOf struct {
	kind  ha.AlarmKind
	guest ha.GuestID
}

type heldBack struct {
	alarm ha.Alarm
	since time.Time
}

// pass gives an alarm on to say, unless it is held back. The end of one ends that.
func (e *early) pass(a ha.Alarm, now time.Time, hold func(heldBack) bool, say func(ha.Alarm)) {
	e.mu.Lock()
	defer e.mu.Unlock()
	delete(e.held, alarmOf{a.Kind, a.Guest})
	if one := (heldBack{a, now}); a.On && hold(one) {
		if e.held == nil {
			e.held = map[alarmOf]heldBack{}
		}
		e.held[alarmOf{a.Kind, a.Guest}] = one
		return
	}
	say(a)
}

// look gives on what there is no reason to hold back any more.
func (e *early) look(hold func(heldBack) bool, say func(ha.Alarm)) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for key, one := range e.held {
		if !hold(one) {
			delete(e.held, key)
			say(one.alarm)
		}
	}
}

// forget is for a lease core that is no more.
func (e *early) forget() {
	e.mu.Lock()
	defer e.mu.Unlock()
	clear(e.held)
}

// isEarly says whether an alarm is to be held back.
func isEarly(n *Node) func(heldBack) bool {
	return func(one heldBack) bool {
		switch one.alarm.Kind {
		case ha.AlarmMode:
			return time.Since(one.since) < lastsFrom
		case ha.AlarmUnprotected:
			g := n.guests.Get(string(one.alarm.Guest))
			return g != nil && (!service.Covered(g) || time.Since(one.since) < startsWithin && begins(g.Now()) && isThere(n))
		}
		return false
	}
}

// startsWithin is how long a guest that starts may be without a replica that counts, before
// people hear of it: each one is for some seconds.
const startsWithin = 10 * time.Second

// begins says whether a guest's replica is on its way for the first time since the guest
// was started or taken over here, and nothing went wrong. One that was lost is outdated. A
// move may make the replica anew, and says itself what goes wrong.
func begins(now state.State) bool {
	return now.Record.Move != nil || now.Reason == "" && (now.Phase == state.Unreplicated || now.Phase == state.Connecting || now.Phase == state.Resync)
}

// isThere says whether the peer was heard just now, and has not said that it goes.
func isThere(n *Node) bool {
	return time.Since(n.contact.Last()) < 2*time.Second && n.peer.Announced() == ""
}

package node

import (
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/node/service"
	"vmctl/node/state"
)

// modeAlarmDelay is how long guests may wait for another voter to store their arbiter before an
// alarm is raised. A short wait is normal whenever a guest becomes protected.
const lastsFrom = 3 * time.Second

// delayedAlarms holds back lease core alarms that are probably transient. It also holds back alarms
// about a guest that is protected only for the duration of a migration.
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

// submit passes an alarm to raise, unless the alarm is on and hold returns true for it. A held
// alarm of the same kind and guest is discarded in either case.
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

// release raises the held alarms for which hold no longer returns true.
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

// reset discards all held alarms. It is called when the lease core is replaced.
func (e *early) forget() {
	e.mu.Lock()
	defer e.mu.Unlock()
	clear(e.held)
}

// shouldDelayAlarm returns a predicate that reports whether an alarm should be held back.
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

// initialSyncGrace is how long a newly started guest may lack a usable replica before an alarm is
// raised. Every guest is unprotected for a few seconds after it starts.
const startsWithin = 10 * time.Second

// isInitialSync reports whether a guest's replica is syncing, without errors so far, for the first
// time since the guest started or failed over to this node. A replica that was lost is outdated and
// does not qualify. A migrating guest always qualifies: the migration may rebuild the replica and
// reports its own errors.
func begins(now state.State) bool {
	return now.Record.Move != nil || now.Reason == "" && (now.Phase == state.Unreplicated || now.Phase == state.Connecting || now.Phase == state.Resync)
}

// isPeerAvailable reports whether the peer was seen within the last two seconds and has not
// announced maintenance or a shutdown.
func isThere(n *Node) bool {
	return time.Since(n.contact.Last()) < 2*time.Second && n.peer.Announced() == ""
}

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
const modeAlarmDelay = 3 * time.Second

// delayedAlarms holds back lease core alarms that are probably transient. It also holds back alarms
// about a guest that is protected only for the duration of a migration.
type delayedAlarms struct {
	mu   sync.Mutex
	held map[alarmKey]heldAlarm
}

type alarmKey struct {
	kind  ha.AlarmKind
	guest ha.GuestID
}

type heldAlarm struct {
	alarm ha.Alarm
	since time.Time
}

// submit passes an alarm to raise, unless the alarm is on and hold returns true for it. A held
// alarm of the same kind and guest is discarded in either case.
func (e *delayedAlarms) submit(a ha.Alarm, now time.Time, hold func(heldAlarm) bool, raise func(ha.Alarm)) {
	e.mu.Lock()
	defer e.mu.Unlock()
	delete(e.held, alarmKey{a.Kind, a.Guest})
	if pending := (heldAlarm{a, now}); a.On && hold(pending) {
		if e.held == nil {
			e.held = map[alarmKey]heldAlarm{}
		}
		e.held[alarmKey{a.Kind, a.Guest}] = pending
		return
	}
	raise(a)
}

// release raises the held alarms for which hold no longer returns true.
func (e *delayedAlarms) release(hold func(heldAlarm) bool, raise func(ha.Alarm)) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for key, pending := range e.held {
		if !hold(pending) {
			delete(e.held, key)
			raise(pending.alarm)
		}
	}
}

// reset discards all held alarms. It is called when the lease core is replaced.
func (e *delayedAlarms) reset() {
	e.mu.Lock()
	defer e.mu.Unlock()
	clear(e.held)
}

// shouldDelayAlarm returns a predicate that reports whether an alarm should be held back.
func shouldDelayAlarm(n *Node) func(heldAlarm) bool {
	return func(pending heldAlarm) bool {
		switch pending.alarm.Kind {
		case ha.AlarmModePending:
			return time.Since(pending.since) < modeAlarmDelay
		case ha.AlarmUnprotected:
			g := n.guests.Get(string(pending.alarm.Guest))
			return g != nil && (!service.IsProtected(g) || time.Since(pending.since) < initialSyncGrace && isInitialSync(g.State()) && isPeerAvailable(n))
		}
		return false
	}
}

// initialSyncGrace is how long a newly started guest may lack a usable replica before an alarm is
// raised. Every guest is unprotected for a few seconds after it starts.
const initialSyncGrace = 10 * time.Second

// isInitialSync reports whether a guest's replica is syncing, without errors so far, for the first
// time since the guest started or failed over to this node. A replica that was lost is outdated and
// does not qualify. A migrating guest always qualifies: the migration may rebuild the replica and
// reports its own errors.
func isInitialSync(now state.State) bool {
	return now.Record().Move != nil || now.Reason() == "" && (now.Phase() == state.Unreplicated || now.Phase() == state.Connecting || now.Phase() == state.Resync)
}

// isPeerAvailable reports whether the peer was seen within the last two seconds and has not
// announced maintenance or a shutdown.
func isPeerAvailable(n *Node) bool {
	return time.Since(n.contact.LastSeen()) < 2*time.Second && n.peer.DescribeState() == ""
}

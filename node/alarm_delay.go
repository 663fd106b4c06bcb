package node

import (
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/node/service"
	"vmctl/node/state"
)

// modeAlarmDelay is how long a guest may lack its configured tiebreaker (witness or fencing) before
// ha.AlarmTiebreakerPending is raised. Setting up the tiebreaker takes a moment whenever a guest becomes
// protected.
const modeAlarmDelay = 3 * time.Second

// delayedAlarms postpones alarms of the lease protocol that are probably transient. It also
// postpones alarms about a guest that is protected only for the duration of a migration.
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

// submit passes an alarm's start or end to raise. If the alarm is starting and hold returns true,
// submit postpones it instead. Any postponed alarm of the same kind and guest is discarded, so a
// condition that ends while postponed never raises an alarm.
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

// release calls raise for each postponed alarm for which the predicate hold now returns false.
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

// reset discards all postponed alarms. It is called when the lease state machine is replaced.
func (e *delayedAlarms) reset() {
	e.mu.Lock()
	defer e.mu.Unlock()
	clear(e.held)
}

// shouldDelayAlarm returns a predicate that reports whether an alarm should be held back.
func shouldDelayAlarm(n *Node) func(heldAlarm) bool {
	return func(pending heldAlarm) bool {
		switch pending.alarm.Kind {
		case ha.AlarmTiebreakerPending:
			return time.Since(pending.since) < modeAlarmDelay
		case ha.AlarmUnprotected:
			g := n.guests.Get(string(pending.alarm.Guest))
			return g != nil && (!service.HasConfiguredProtection(g) || time.Since(pending.since) < initialSyncGrace && isInitialSync(g.State()) && isPeerAvailable(n, n.members.PartnerOf(g.ID)))
		}
		return false
	}
}

// initialSyncGrace is how long a newly started guest may lack a usable replica before an alarm is
// raised. Every guest is unprotected for a few seconds after it starts.
const initialSyncGrace = 10 * time.Second

// isInitialSync reports whether a guest's replica is still in its first, so far error-free, sync
// since the guest started on this node. A migrating guest always counts as such, because the
// migration may rebuild the replica and reports its own errors.
func isInitialSync(now state.State) bool {
	return now.Record().Migration != nil || now.ReplicationPhaseReason() == "" && (now.ReplicationPhase() == state.Unreplicated || now.ReplicationPhase() == state.Connecting || now.ReplicationPhase() == state.Resync)
}

// isPeerAvailable reports whether the peer was seen within the last two seconds and has not
// announced maintenance or a shutdown.
func isPeerAvailable(n *Node, node string) bool {
	return time.Since(n.lastSeen(node)) < 2*time.Second && n.peer.DescribeMaintenanceOrShutdown(node) == ""
}

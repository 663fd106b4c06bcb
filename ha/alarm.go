package ha

import (
	"cmp"
	"fmt"
	"sort"
)

// AlarmKind identifies a condition that an operator should know about.
type AlarmKind string

// Alarm kinds.
const (
	AlarmPeerLost                AlarmKind = "peer-lost"
	AlarmWitnessLost             AlarmKind = "witness-lost"
	AlarmTiebreakerPending       AlarmKind = "witness-not-in-force" // the configured tiebreaker does not protect every guest yet
	AlarmUnprotected             AlarmKind = "unprotected"          // the replica is not in sync
	AlarmLeaseExpiring           AlarmKind = "lease-expiring"
	AlarmLeaseExpired            AlarmKind = "lease-expired"
	AlarmStorage                 AlarmKind = "storage"
	AlarmClock                   AlarmKind = "clock"
	AlarmFailoverClaimUnanswered AlarmKind = "promise-stuck" // the witness does not answer this node's request to take a guest over
	AlarmFenceFailed             AlarmKind = "fence-failed"
	AlarmNotTakenOver            AlarmKind = "not-taken-over" // an unreachable peer's guest has not failed over
)

type alarmKey struct {
	kind  AlarmKind
	guest GuestID
}

// setAlarm raises or clears an alarm. It emits an action only when the alarm's state changes.
func (c *LeaseCore) setAlarm(kind AlarmKind, guest GuestID, on bool, text string) {
	c.setAlarmLazy(kind, guest, on, func() string { return text })
}

// setAlarmLazy is like setAlarm for a text that is expensive to build. The text is built only when
// the alarm is raised.
func (c *LeaseCore) setAlarmLazy(kind AlarmKind, guest GuestID, on bool, buildText func() string) {
	key := alarmKey{kind, guest}
	i := sort.Search(len(c.alarms), func(i int) bool {
		k := c.alarms[i]
		return k.kind > kind || (k.kind == kind && k.guest >= guest)
	})
	raised := i < len(c.alarms) && c.alarms[i] == key
	if raised == on {
		return
	}
	text := ""
	if on {
		text = buildText()
		c.alarms = append(c.alarms, alarmKey{})
		copy(c.alarms[i+1:], c.alarms[i:])
		c.alarms[i] = key
	} else {
		c.alarms = append(c.alarms[:i], c.alarms[i+1:]...)
	}
	c.emit(Alarm{Kind: kind, Guest: guest, On: on, Text: text})
}

// updateAlarms raises and clears the alarms that follow from the current state.
func (c *LeaseCore) updateAlarms() {
	peer, witness := c.peer(), c.cluster.witness()
	c.updateContactAlarm(AlarmPeerLost, peer)
	c.updateContactAlarm(AlarmWitnessLost, witness)
	modePending := false
	for i := range c.guests {
		g := &c.guests[i]
		r := g.rec
		mine := r.Owner == c.self && !r.Gone
		modePending = modePending || (mine && c.desiredArbiter(g) != "" && r.Bound != c.desiredArbiter(g))
		c.setAlarmLazy(AlarmUnprotected, r.Guest, mine && peer != "" && r.Run && r.Level != LevelNone && r.Outdated && !r.isCeded(), c.unprotectedText)
		remaining := c.deadline(g) - c.now
		leased := mine && r.Run && c.now-max(c.start, g.hold.since) > c.timers.lease && !inStartupGrace(c, g)
		c.setAlarmLazy(AlarmLeaseExpired, r.Guest, leased && remaining <= 0, func() string { return c.leaseExpiredText(g) })
		expiring := leased && remaining > 0 && remaining < g.hold.leaseLength/2
		c.setAlarmLazy(AlarmLeaseExpiring, r.Guest, expiring, c.leaseExpiringText)
		c.updateNotTakenOverAlarm(g)
		stuck := r.Promised != 0 && g.cand.claimID != 0 && !c.isReachable(r.Arbiter)
		c.setAlarm(AlarmFailoverClaimUnanswered, r.Guest, stuck,
			"a failover has begun, but the witness does not answer; the guest cannot run until it does")
	}
	c.setAlarmLazy(AlarmTiebreakerPending, "", modePending, c.modePendingText)
	if c.cluster.Mode != ModeFence || c.isReachable(peer) {
		c.setAlarm(AlarmFenceFailed, "", false, "") // nothing needs fencing
	}
}

// updateNotTakenOverAlarm raises an alarm if the peer is unreachable and one of its protected
// guests has not failed over to this node in time. The timer restarts when this node loses the
// guest to the peer: after a partition, the witness may report the new owner before the peer is
// reachable again.
func (c *LeaseCore) updateNotTakenOverAlarm(g *guest) {
	r := &g.rec
	unreachableFor := c.now - max(c.contact(r.Owner).lastSeen, c.configuredAt, g.hold.since)
	lost := r.Owner != c.self && r.Owner == c.peer() && !r.Gone && r.Run && r.Level != LevelNone && unreachableFor > c.timers.failureTimeout+c.timers.lease
	c.setAlarmLazy(AlarmNotTakenOver, r.Guest, lost, func() string { return c.notTakenOverText(g) })
}

func (c *LeaseCore) unprotectedText() string {
	return fmt.Sprintf("the replica on %s is not in sync, so the guest cannot fail over", c.peer())
}

func (c *LeaseCore) leaseExpiringText() string {
	return fmt.Sprintf("the lease expires soon, because neither %s nor the witness renews it", cmp.Or(c.peer(), "the partner"))
}

func (c *LeaseCore) leaseExpiredText(g *guest) string {
	return "the guest must not run: " + c.noLeaseReason(g)
}

func (c *LeaseCore) notTakenOverText(g *guest) string {
	if _, reason := c.failoverBlocker(g); reason != nil {
		return fmt.Sprintf("%s is unreachable, but its guest is not taken over: %s", g.rec.Owner, reason())
	}
	if g.cand.isRefusedForGood {
		return fmt.Sprintf("%s is unreachable, but its guest is not taken over: the witness does not agree", g.rec.Owner)
	}
	return fmt.Sprintf("%s is unreachable, but its guest is not taken over yet", g.rec.Owner)
}

func (c *LeaseCore) unreachableText(id NodeID) string {
	return fmt.Sprintf("%s has been unreachable for %s", id, formatAge(c.now, max(c.contact(id).lastSeen, c.configuredAt)))
}

// CurrentAlarms returns the active alarms that describe a lasting state, worded for the present. An Alarm action
// has the text of the moment at which the alarm was raised.
func (c *LeaseCore) CurrentAlarms() (alarms []Alarm) {
	for _, key := range c.alarms {
		alarm := Alarm{Kind: key.kind, Guest: key.guest, On: true}
		switch g := c.find(key.guest); {
		case key.kind == AlarmPeerLost:
			alarm.Text = c.unreachableText(c.peer())
		case key.kind == AlarmWitnessLost:
			alarm.Text = c.unreachableText(c.cluster.witness())
		case key.kind == AlarmTiebreakerPending:
			alarm.Text = c.modePendingText()
		case key.kind == AlarmUnprotected:
			alarm.Text = c.unprotectedText()
		case key.kind == AlarmLeaseExpired && g != nil:
			alarm.Text = c.leaseExpiredText(g)
		case key.kind == AlarmNotTakenOver && g != nil:
			alarm.Text = c.notTakenOverText(g)
		default:
			continue
		}
		alarms = append(alarms, alarm)
	}
	return alarms
}

func (c *LeaseCore) modePendingText() string {
	if c.cluster.Mode == ModeWitness {
		return "the witness was added, but is not in force for every guest yet"
	}
	return fmt.Sprintf("the mode %s was set, but is not in force for every guest yet", c.cluster.Mode)
}

func (c *LeaseCore) updateContactAlarm(kind AlarmKind, id NodeID) {
	if id == "" {
		c.setAlarm(kind, "", false, "")
		return
	}
	at := max(c.contact(id).lastSeen, c.configuredAt)
	if c.now-at <= c.timers.failureTimeout {
		c.setAlarm(kind, "", false, "")
		return
	}
	c.setAlarmLazy(kind, "", true, func() string { return c.unreachableText(id) })
}

// clearAlarms clears all alarms of a removed guest.
func (c *LeaseCore) clearAlarms(id GuestID) {
	for i := len(c.alarms) - 1; i >= 0; i-- {
		if c.alarms[i].guest == id {
			c.setAlarm(c.alarms[i].kind, id, false, "")
		}
	}
}

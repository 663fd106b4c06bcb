package ha

import (
	"fmt"
	"sort"
)

// AlarmKind identifies a condition that an operator should know about.
type AlarmKind string

// Alarm kinds.
const (
	AlarmPeer        AlarmKind = "peer-lost"
	AlarmWitness     AlarmKind = "witness-lost"
	AlarmMode        AlarmKind = "witness-not-in-force" // the mode does not cover every guest yet
	AlarmUnprotected AlarmKind = "unprotected"          // the replica is not in sync
	AlarmLeaseLow    AlarmKind = "lease-expiring"
	AlarmLeaseOut    AlarmKind = "lease-expired"
	AlarmStorage     AlarmKind = "storage"
	AlarmClock       AlarmKind = "clock"
	AlarmPromise     AlarmKind = "promise-stuck" // the witness does not answer a claim
	AlarmFence       AlarmKind = "fence-failed"
	AlarmNotTaken    AlarmKind = "not-taken-over" // an unreachable peer's guest has not failed over
)

type alarmKey struct {
	kind  AlarmKind
	guest GuestID
}

// setAlarm raises or clears an alarm. It emits an action only when the alarm's state changes.
func (c *Core) alarm(kind AlarmKind, guest GuestID, on bool, text string) {
	c.alarmWhy(kind, guest, on, func() string { return text })
}

// setAlarmLazy is like setAlarm for a text that is expensive to build. The text is built only when
// the alarm is raised.
func (c *Core) alarmWhy(kind AlarmKind, guest GuestID, on bool, why func() string) {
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
		text = why()
		c.alarms = append(c.alarms, alarmKey{})
		copy(c.alarms[i+1:], c.alarms[i:])
		c.alarms[i] = key
	} else {
		c.alarms = append(c.alarms[:i], c.alarms[i+1:]...)
	}
	c.do(Alarm{Kind: kind, Guest: guest, On: on, Text: text})
}

// updateAlarms raises and clears the alarms that follow from the current state.
func (c *Core) watch() {
	peer, witness := c.peer(), c.cluster.witness()
	c.silence(AlarmPeer, peer)
	c.silence(AlarmWitness, witness)
	unleased := false
	for i := range c.guests {
		g := &c.guests[i]
		r := g.rec
		mine := r.Owner == c.self && !r.Gone
		unleased = unleased || (mine && c.wants(g) != "" && r.Bound != c.wants(g))
		c.alarm(AlarmUnprotected, r.Guest, mine && peer != "" && r.Run && r.Level != LevelNone && r.Outdated,
			"the replica on the peer is not in sync, so the peer would not take the guest over")
		left := c.deadline(g) - c.now
		leased := mine && r.Run && c.now-max(c.start, g.hold.since) > c.pace.lease && !starts(c, g)
		c.alarmWhy(AlarmLeaseOut, r.Guest, leased && left <= 0, func() string { return "the guest must not run: " + c.whyUnleased(g) })
		c.alarm(AlarmLeaseLow, r.Guest, leased && left > 0 && left < g.hold.length/2, "the lease ends soon, because neither the peer nor the witness confirms it")
		c.watchLost(g)
		stuck := r.Promised != 0 && g.cand.claimID != 0 && !c.hears(r.Arbiter)
		c.alarm(AlarmPromise, r.Guest, stuck, "a takeover has begun, but the witness does not answer; the guest cannot run until it does")
	}
	c.alarmWhy(AlarmMode, "", unleased, c.whyNotInForce)
	if c.cluster.Mode != ModeFence || c.hears(peer) {
		c.alarm(AlarmFence, "", false, "") // nothing needs fencing
	}
}

// updateNotTakenOverAlarm raises an alarm for a guest that should be running but, as far as this
// node can tell, runs nowhere. A guest that this node has only just lost to the peer is assumed to
// run there, because a node that was isolated may learn of the new owner before it reaches the
// peer.
func (c *Core) watchLost(g *guest) {
	r := &g.rec
	silent := c.now - max(c.contact(r.Owner).at, c.since, g.hold.since)
	lost := r.Owner != c.self && r.Owner == c.peer() && !r.Gone && r.Run && r.Level != LevelNone && silent > c.pace.patience+c.pace.lease
	c.alarmWhy(AlarmNotTaken, r.Guest, lost, func() string {
		if _, reason := c.obstacle(g); reason != nil {
			return fmt.Sprintf("%s is silent, but its guest is not taken over: %s", r.Owner, reason())
		}
		return fmt.Sprintf("%s is silent, but its guest is not taken over yet", r.Owner)
	})
}

func (c *Core) whyNotInForce() string {
	if c.cluster.Mode == ModeWitness {
		return "the witness was added, but is not in force for every guest yet"
	}
	return fmt.Sprintf("the mode %s was set, but is not in force for every guest yet", c.cluster.Mode)
}

func (c *Core) silence(kind AlarmKind, id NodeID) {
	if id == "" {
		c.alarm(kind, "", false, "")
		return
	}
	at := max(c.contact(id).at, c.since)
	if c.now-at <= c.pace.patience {
		c.alarm(kind, "", false, "")
		return
	}
	c.alarmWhy(kind, "", true, func() string { return fmt.Sprintf("%s has been silent for %s", id, age(c.now, at)) })
}

// clearAlarms clears all alarms of a removed guest.
func (c *Core) clearAlarms(id GuestID) {
	for i := len(c.alarms) - 1; i >= 0; i-- {
		if c.alarms[i].guest == id {
			c.alarm(c.alarms[i].kind, id, false, "")
		}
	}
}

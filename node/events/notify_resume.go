package events

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"time"
)

// Cursor is a notification target's delivery position in the journal.
type Cursor struct {
	// Key, Kind and Name identify the target. None of them contains a secret.
	Key  string `msgpack:"key"`
	Kind string `msgpack:"kind"`
	Name string `msgpack:"name"`
	// Position is the journal position up to which all events have been handled.
	Position uint64 `msgpack:"position"`
	// New is set if the target has not yet received the alarms that were active at Position.
	New bool `msgpack:"new,omitempty"`
	// Ended counts the deliveries that were accepted or rejected in this run. As long as Ended is
	// unchanged, not storing the cursor causes no duplicate deliveries.
	Ended int `msgpack:"-"`
}

// RemovedTarget describes a target that is no longer configured.
type RemovedTarget struct {
	Name  string
	Count int // events after its cursor, including those below its severity
}

// identity returns the kind of target i and the key that identifies the target across restarts.
// Duplicate targets get distinct keys.
func (c NotifyConfig) identity(i int) (kind, key string) {
	describe := func(t NotifyTarget) (kind, where string) {
		switch {
		case t.Webhook != "":
			return "webhook", t.Webhook
		case t.Mail != "":
			return "mail", t.Mail
		case t.Exec != "":
			return "exec", t.Exec
		}
		return "syslog", ""
	}
	kind, where := describe(c[i])
	duplicates := 0
	for _, t := range c[:i] {
		if k, w := describe(t); k == kind && w == where {
			duplicates++
		}
	}
	sum := sha256.Sum256([]byte(kind + "\x00" + where))
	return kind, fmt.Sprintf("%s-%s-%d", kind, hex.EncodeToString(sum[:12]), duplicates)
}

// Cursors returns the cursor of each target, in configuration order. Every event up to a cursor's
// Position was passed to Notify before this call.
func (n *Notifier) Cursors() []Cursor {
	n.mu.Lock()
	defer n.mu.Unlock()
	oldestSuppressed := n.repeats.oldestSuppressed()
	list := make([]Cursor, 0, len(n.targets))
	for _, t := range n.targets {
		h := Cursor{Key: t.key, Kind: t.kind, Name: t.name(), Position: t.queue.completedPosition(n.lastPosition), Ended: t.completed}
		if oldestSuppressed > t.startPosition {
			h.Position = min(h.Position, oldestSuppressed-1)
		}
		h.Position = max(h.Position, t.startPosition)
		h.New = len(t.queue.items) > 0 && t.queue.items[0].preexisting
		list = append(list, h)
	}
	return list
}

// Resume continues where a previous run stopped, and returns the removed targets that missed
// events. cursors holds that run's stored cursors, last is the newest position in the journal, and
// activeAlarms lists the active alarms. since returns the events after a position, oldest first.
// Resume must be called once, before the first Notify.
func (n *Notifier) Resume(cursors []Cursor, last uint64, activeAlarms []Event, since func(position uint64) []Event) []RemovedTarget {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.lastPosition = last
	needsAlarms, unclaimed := n.assignCursors(cursors)
	lowest := last
	for _, t := range n.targets {
		lowest = min(lowest, t.startPosition)
	}
	for _, h := range unclaimed {
		lowest = min(lowest, h.Position)
	}
	var events []Event
	if lowest < last {
		events = since(lowest)
	}
	for _, t := range n.targets {
		n.initTarget(t, needsAlarms[t], activeAlarms, afterPosition(events, t.startPosition))
	}
	now := time.Now()
	for _, e := range events {
		at := e.Time // clamped below, so that a wrong clock cannot extend a window
		if at.After(now) {
			at = now
		}
		e = e.sanitized()
		if repeated, ok := n.repeats.admit(e, at); ok {
			n.enqueue(e, repeated)
		}
	}
	var removed []RemovedTarget
	for _, h := range unclaimed {
		if count := len(afterPosition(events, h.Position)); count > 0 {
			removed = append(removed, RemovedTarget{Name: h.Name, Count: count})
		}
	}
	return removed
}

// assignCursors gives each target its own stored cursor, or that of the removed target it replaces.
// It returns the targets that still need the active alarms, and the cursors that no target claimed.
// The caller must hold n.mu.
func (n *Notifier) assignCursors(cursors []Cursor) (needsAlarms map[*target]bool, unclaimed []Cursor) {
	byKey, needsAlarms := map[string]Cursor{}, map[*target]bool{}
	for _, h := range cursors {
		byKey[h.Key] = h
	}
	take := func(t *target, h Cursor) {
		delete(byKey, h.Key)
		t.startPosition, needsAlarms[t] = min(h.Position, n.lastPosition), h.New
	}
	var unmatched []*target
	for _, t := range n.targets {
		if h, ok := byKey[t.key]; ok {
			take(t, h)
		} else {
			unmatched = append(unmatched, t)
		}
	}
	for _, t := range unmatched {
		t.startPosition, needsAlarms[t] = n.lastPosition, true
		for _, h := range cursors {
			if _, free := byKey[h.Key]; free && h.Kind == t.kind {
				take(t, h)
				break
			}
		}
	}
	for _, h := range cursors {
		if _, free := byKey[h.Key]; free {
			unclaimed = append(unclaimed, h)
		}
	}
	return needsAlarms, unclaimed
}

// initTarget counts the events that t missed because they have left the journal. If t is new or
// missed events, initTarget also queues the active alarms that replay does not raise. replay holds
// the events that will be replayed to t. The caller must hold n.mu.
func (n *Notifier) initTarget(t *target, needsAlarms bool, activeAlarms, replay []Event) {
	if expected := n.lastPosition - t.startPosition; expected > uint64(len(replay)) {
		t.queue.recordLoss(int(expected)-len(replay), t.startPosition+1)
		needsAlarms = true
	}
	if !needsAlarms {
		return
	}
	raised := map[eventKey]bool{}
	for _, e := range replay {
		if e.State == AlarmOn {
			raised[eventKey{e.Node, e.Kind, e.VM}] = true
		}
	}
	for _, e := range activeAlarms {
		if raised[eventKey{e.Node, e.Kind, e.VM}] {
			continue
		}
		d := n.delivery(e.sanitized(), 0)
		d.position, d.preexisting = t.startPosition+1, true // holds the cursor back until the alarm is delivered
		t.queue.add(d)
	}
}

// afterPosition returns the events that follow position.
func afterPosition(events []Event, position uint64) []Event {
	for i, e := range events {
		if e.Position > position {
			return events[i:]
		}
	}
	return nil
}

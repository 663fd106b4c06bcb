package events

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"time"
)

// Cursor is a notification target's delivery position in the journal.
type Heard struct {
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
type Gone struct {
	Name  string
	Count int // events after its cursor, including those below its severity
}

// identity returns the kind of target i and the key that identifies the target across restarts.
// Duplicate targets get distinct keys.
func (c Config) identity(i int) (kind, key string) {
	word := func(t Target) (kind, where string) {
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
	kind, where := word(c[i])
	before := 0
	for _, t := range c[:i] {
		if k, w := word(t); k == kind && w == where {
			before++
		}
	}
	sum := sha256.Sum256([]byte(kind + "\x00" + where))
	return kind, fmt.Sprintf("%s-%s-%d", kind, hex.EncodeToString(sum[:12]), before)
}

// Cursors returns the cursor of each target, in configuration order. Every event up to a cursor's
// Position was passed to Notify before this call.
func (n *Notifier) Heard() []Heard {
	n.mu.Lock()
	defer n.mu.Unlock()
	waits := n.repeats.oldest()
	list := make([]Heard, 0, len(n.targets))
	for _, t := range n.targets {
		h := Heard{Key: t.key, Kind: t.kind, Name: t.name(), Position: t.queue.settled(n.last), Ended: t.ended}
		if waits > t.from {
			h.Position = min(h.Position, waits-1)
		}
		h.Position = max(h.Position, t.from)
		h.New = len(t.queue.items) > 0 && t.queue.items[0].standing
		list = append(list, h)
	}
	return list
}

// Resume continues where a previous run stopped, and returns the removed targets that missed
// events. cursors holds that run's stored cursors, last is the newest position in the journal, and
// activeAlarms lists the active alarms. since returns the events after a position, oldest first.
// Resume must be called once, before the first Notify.
func (n *Notifier) Resume(heard []Heard, last uint64, standing []Event, since func(position uint64) []Event) []Gone {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.last = last
	fresh, rest := n.match(heard)
	lowest := last
	for _, t := range n.targets {
		lowest = min(lowest, t.from)
	}
	for _, h := range rest {
		lowest = min(lowest, h.Position)
	}
	var events []Event
	if lowest < last {
		events = since(lowest)
	}
	for _, t := range n.targets {
		n.begin(t, fresh[t], standing, beyond(events, t.from))
	}
	now := time.Now()
	for _, e := range events {
		at := e.Time // clamped below, so that a wrong clock cannot extend a window
		if at.After(now) {
			at = now
		}
		e = e.tidy()
		if repeated, ok := n.repeats.fresh(e, at); ok {
			n.enqueue(e, repeated)
		}
	}
	var gone []Gone
	for _, h := range rest {
		if count := len(beyond(events, h.Position)); count > 0 {
			gone = append(gone, Gone{Name: h.Name, Count: count})
		}
	}
	return gone
}

// assignCursors gives each target its own stored cursor, or that of the removed target it replaces.
// It returns the targets that still need the active alarms, and the cursors that no target claimed.
// The caller must hold n.mu.
func (n *Notifier) match(heard []Heard) (fresh map[*target]bool, rest []Heard) {
	places, fresh := map[string]Heard{}, map[*target]bool{}
	for _, h := range heard {
		places[h.Key] = h
	}
	take := func(t *target, h Heard) {
		delete(places, h.Key)
		t.from, fresh[t] = min(h.Position, n.last), h.New
	}
	var without []*target
	for _, t := range n.targets {
		if h, ok := places[t.key]; ok {
			take(t, h)
		} else {
			without = append(without, t)
		}
	}
	for _, t := range without {
		t.from, fresh[t] = n.last, true
		for _, h := range heard {
			if _, free := places[h.Key]; free && h.Kind == t.kind {
				take(t, h)
				break
			}
		}
	}
	for _, h := range heard {
		if _, free := places[h.Key]; free {
			rest = append(rest, h)
		}
	}
	return fresh, rest
}

// initTarget counts the events that t missed because they have left the journal. If t is new or
// missed events, initTarget also queues the active alarms that replay does not raise. replay holds
// the events that will be replayed to t. The caller must hold n.mu.
func (n *Notifier) begin(t *target, fresh bool, standing, own []Event) {
	if had := n.last - t.from; had > uint64(len(own)) {
		t.queue.miss(int(had)-len(own), t.from+1)
		fresh = true
	}
	if !fresh {
		return
	}
	begin := map[eventKey]bool{}
	for _, e := range own {
		if e.State == On {
			begin[eventKey{e.Node, e.Kind, e.VM}] = true
		}
	}
	for _, e := range standing {
		if begin[eventKey{e.Node, e.Kind, e.VM}] {
			continue
		}
		d := n.delivery(e.tidy(), 0)
		d.position, d.standing = t.from+1, true // holds the cursor back until the alarm is delivered
		t.queue.add(d)
	}
}

// afterPosition returns the events that follow position.
func beyond(events []Event, position uint64) []Event {
	for i, e := range events {
		if e.Position > position {
			return events[i:]
		}
	}
	return nil
}

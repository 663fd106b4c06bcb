package events

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/store"
)

// cursorFlushInterval is how often the notification cursors are stored while no events are written.
// A cursor records how far a target, such as a webhook, has received the event log. If the agent is
// killed, the notifications sent since the last write are sent again after its restart.
const cursorFlushInterval = 30 * time.Second

var cursorTable = store.NewTable[cursorRecord]("heard")

// cursorRecord stores how far each notification target has received the event log.
type cursorRecord struct {
	Targets []NotificationCursor `msgpack:"targets"`
}

// notification converts a stored event to the Event that the notifier delivers.
func (r eventRecord) notification(node string) Event {
	kind := r.Kind
	if r.State == AlarmOff { // notify with the kind of the alarm itself, such as "peer-lost" instead of "peer-lost-over"
		kind = strings.TrimSuffix(kind, clearedSuffix)
	}
	return Event{
		Kind: kind, Severity: r.Severity, VM: r.Guest, Node: node, Message: r.Message, Time: r.Time,
		State: r.State, ID: r.ID, Position: r.Position,
	}
}

// ResumeNotifications makes notifier deliver the events that a previous agent left undelivered.
// From then on, the journal persists how far each of the notifier's targets has received the log.
func (j *Journal) ResumeNotifications(notifier *Notifier, alarms *Alarms) error {
	var stored cursorRecord
	err := j.db.View(func(tx *store.Tx) error {
		row, err := cursorTable.Get(tx, store.SingletonKey)
		stored = row.Value
		if errors.Is(err, store.ErrNotFound) {
			return nil
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("load the state of the notifications: %w", err)
	}
	last, err := j.lastPosition()
	if err != nil {
		return fmt.Errorf("load the state of the notifications: %w", err)
	}
	for _, h := range stored.Targets {
		last = max(last, h.Position)
	}
	j.position, j.storedCursors = last, stored.Targets
	for i := range j.storedCursors {
		j.storedCursors[i].Ended = -1 // no real delivery count equals -1, so changedCursors sees a change and the cursors get stored
	}
	removed := notifier.ReplayUndelivered(stored.Targets, last, alarms.notifications(), j.eventsSince)
	j.cursors = notifier.NotificationCursors
	for _, g := range removed {
		j.Record(Warning, "notifications-dropped", "", g.Message())
	}
	return nil
}

// lastPosition returns the serial number (Event.Position) of the newest stored event.
func (j *Journal) lastPosition() (position uint64, err error) {
	err = j.db.View(func(tx *store.Tx) error {
		for e, err := range eventLog.Backward(tx) {
			if err == nil { // skip damaged entries
				position = e.Value.Position
				return nil
			}
		}
		return nil
	})
	return position, err
}

// eventsSince returns the events after position, oldest first. It logs and skips unreadable events.
func (j *Journal) eventsSince(position uint64) (list []Event) {
	err := j.db.View(func(tx *store.Tx) error {
		for e, err := range eventLog.Backward(tx) {
			switch {
			case err != nil:
				j.log.Error("cannot read an event, so no notification was sent for it", "sequence", e.Seq, "error", err)
			case e.Value.Position > position:
				list = append(list, e.Value.notification(j.node))
			default:
				return nil
			}
		}
		return nil
	})
	if err != nil {
		j.log.Error("cannot read events, so no notifications were sent for them", "error", err)
	}
	slices.Reverse(list)
	return list
}

// changedCursors returns each notification target's current delivery position if the positions need
// to be stored, and nil otherwise. If a target has received nothing, its stored position may lag by
// up to maxCursorLag events.
func (j *Journal) changedCursors() []NotificationCursor {
	if j.cursors == nil {
		return nil
	}
	cursors := j.cursors()
	if len(cursors) == 0 && len(j.storedCursors) == 0 {
		return nil
	}
	same := slices.EqualFunc(cursors, j.storedCursors, func(a, b NotificationCursor) bool {
		return a.Key == b.Key && a.New == b.New && a.Ended == b.Ended && a.Position < b.Position+maxCursorLag
	})
	if same {
		return nil
	}
	return cursors
}

// maxCursorLag limits how far a notification target's stored position in the event log may fall
// behind while the target is sent nothing, as when all events are below its minimum severity.
const maxCursorLag = 1000

// notifications returns the active alarms as notifier events, oldest first.
func (a *Alarms) notifications() []Event {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.notificationsLocked()
}

func (a *Alarms) notificationsLocked() (list []Event) {
	for _, alarm := range a.raised {
		list = append(list, Event{
			Kind: alarm.Kind, Severity: Alarm, VM: alarm.VM, Node: a.journal.node, Message: alarm.Text,
			Time: alarm.Since.Time, State: AlarmOn,
		})
	}
	slices.SortFunc(list, func(x, y Event) int {
		return cmp.Or(x.Time.Compare(y.Time), cmp.Compare(x.VM, y.VM), cmp.Compare(x.Kind, y.Kind))
	})
	return list
}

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

// cursorFlushInterval is how often the notification cursors are stored if no other write stores
// them. If the agent is killed, its successor repeats the deliveries made since the last write.
const keepHeard = 30 * time.Second

var heardTable = store.NewTable[heardRecord]("heard")

// cursorRecord is the stored form of the notification targets' cursors.
type heardRecord struct {
	Targets []Heard `msgpack:"targets"`
}

// notification converts a stored event to the Event that the notifier delivers.
func (r eventRecord) notice(node string) Event {
	kind := r.Kind
	if r.State == Off { // a cleared alarm is delivered under the alarm's own kind
		kind = strings.TrimSuffix(kind, overSuffix)
	}
	return Event{
		Kind: kind, Severity: r.Severity, VM: r.Guest, Node: node, Message: r.Message, Time: r.Time,
		State: r.State, ID: r.ID, Position: r.Position,
	}
}

// Resume makes notifier deliver the events that a previous agent left undelivered. From then on,
// the journal persists the notifier's cursors.
func (j *Journal) Resume(notifier *Notifier, standing *Alarms) error {
	var stored heardRecord
	err := j.db.View(func(tx *store.Tx) error {
		row, err := heardTable.Get(tx, store.Only)
		stored = row.Value
		if errors.Is(err, store.ErrNotFound) {
			return nil
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("load the state of the notifications: %w", err)
	}
	last, err := j.newest()
	if err != nil {
		return fmt.Errorf("load the state of the notifications: %w", err)
	}
	for _, h := range stored.Targets {
		last = max(last, h.Position)
	}
	j.position, j.kept = last, stored.Targets
	for i := range j.kept {
		j.kept[i].Ended = -1 // matches no count of this run, so the cursors get stored
	}
	gone := notifier.Resume(stored.Targets, last, standing.notices(), j.since)
	j.heard = notifier.Heard
	for _, g := range gone {
		j.Record(Warning, "notifications-dropped", "", fmt.Sprintf(
			"%s was removed from the notification targets; %d events were perhaps never sent to it", g.Name, g.Count))
	}
	return nil
}

// lastPosition returns the position of the newest stored event that has a position.
func (j *Journal) newest() (position uint64, err error) {
	err = j.db.View(func(tx *store.Tx) error {
		for e, err := range eventLog.Backward(tx) {
			if err == nil && e.Value.Position > 0 { // skip damaged entries
				position = e.Value.Position
				return nil
			}
		}
		return nil
	})
	return position, err
}

// eventsSince returns the events after position, oldest first. It logs and skips unreadable events.
func (j *Journal) since(position uint64) (list []Event) {
	err := j.db.View(func(tx *store.Tx) error {
		for e, err := range eventLog.Backward(tx) {
			switch {
			case err != nil:
				j.log.Error("cannot read an event, so no notification was sent for it", "sequence", e.Seq, "error", err)
			case e.Value.Position > position:
				list = append(list, e.Value.notice(j.node))
			case e.Value.Position > 0:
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

// changedCursors returns the current cursors if they need to be stored, and nil otherwise. The
// stored cursor of a target that received nothing may lag by up to maxCursorLag events.
func (j *Journal) news() []Heard {
	if j.heard == nil {
		return nil
	}
	heard := j.heard()
	if len(heard) == 0 && len(j.kept) == 0 {
		return nil
	}
	same := slices.EqualFunc(heard, j.kept, func(a, b Heard) bool {
		return a.Key == b.Key && a.New == b.New && a.Ended == b.Ended && a.Position < b.Position+lagHeard
	})
	if same {
		return nil
	}
	return heard
}

// maxCursorLag is how many events may be filtered out for a target before its cursor is stored
// again.
const lagHeard = 1000

// notifications returns the active alarms as notifier events, oldest first.
func (a *Alarms) notices() (list []Event) {
	for _, standing := range a.List() {
		list = append(list, Event{
			Kind: standing.Kind, Severity: Alarm, VM: standing.VM, Node: a.journal.node, Message: standing.Text,
			Time: standing.Since.Time, State: On,
		})
	}
	slices.SortStableFunc(list, func(x, y Event) int { return cmp.Compare(x.Time.UnixNano(), y.Time.UnixNano()) })
	return list
}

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

// keepHeard is how often it is stored how far the targets of notifications are,
// if nothing else is stored meanwhile: what was delivered since is delivered
// twice by the agent after one that was killed.
const keepHeard = 30 * time.Second

var heardTable = store.NewTable[heardRecord]("heard")

// heardRecord is how far the targets of notifications are in the event log.
type heardRecord struct {
	Targets []Heard `msgpack:"targets"`
}

// notice is an event as the targets of notifications hear of it.
func (r eventRecord) notice(node string) Event {
	kind := r.Kind
	if r.State == Off { // the end of an alarm has the alarm's own kind
		kind = strings.TrimSuffix(kind, overSuffix)
	}
	return Event{
		Kind: kind, Severity: r.Severity, VM: r.Guest, Node: node, Message: r.Message, Time: r.Time,
		State: r.State, ID: r.ID, Position: r.Position,
	}
}

// Resume has the targets of notifications told what an earlier agent had not got
// round to, and keeps on record how far they are.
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
		j.kept[i].Ended = -1 // not counted by this run
	}
	gone := notifier.Resume(stored.Targets, last, standing.notices(), j.since)
	j.heard = notifier.Heard
	for _, g := range gone {
		j.Record(Warning, "notifications-dropped", "", fmt.Sprintf(
			"%s was removed from the notification targets; %d events were perhaps never sent to it", g.Name, g.Count))
	}
	return nil
}

// newest is the position of the newest event that has one.
func (j *Journal) newest() (position uint64, err error) {
	err = j.db.View(func(tx *store.Tx) error {
		for e, err := range eventLog.Backward(tx) {
			if err == nil && e.Value.Position > 0 { // a damaged one is passed over
				position = e.Value.Position
				return nil
			}
		}
		return nil
	})
	return position, err
}

// since gives the events after a position, oldest first; those that cannot be
// read are missing.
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

// news is how far the targets are, if it is worth being stored; nil: it is not.
// Targets that were told nothing meanwhile may lag behind what was not for them.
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

// lagHeard is how many events that are not for a target go by before it is
// stored that they did.
const lagHeard = 1000

// notices are the standing alarms as the targets of notifications hear of them.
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

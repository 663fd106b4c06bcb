package events

import (
	"errors"
	"time"

	"vmctl/store"
)

// maxExpendableEvents is the log's quota for expendable events, those that a client or guest can
// trigger at will. The log retains this many in addition to maxEvents other events.
const maxExpendableEvents = 2000

// expendableLog holds the sequence numbers of the events in eventLog that were recorded with
// RecordLowPriorityEvent.
var expendableLog = store.NewLog[uint64]("expendable-events")

// RecordLowPriorityEvent is like Record, for an event that a client or guest can trigger at will.
// Such events have their own quota in the log, so a flood of them cannot push out other events.
func (j *Journal) RecordLowPriorityEvent(severity, kind, guest, message string, detail ...string) {
	j.add(entry{Event: newRecord(severity, kind, guest, message, detail), expendable: true})
}

func newRecord(severity, kind, guest, message string, detail []string) eventRecord {
	event := eventRecord{Time: time.Now(), Kind: kind, Guest: guest, Severity: severity, Message: replaceUUIDs(guest, JoinLines(message))}
	for i := 0; i+1 < len(detail); i += 2 {
		if event.Detail == nil {
			event.Detail = map[string]string{}
		}
		event.Detail[detail[i]] = detail[i+1]
	}
	return event
}

// markExpendable counts the event with sequence number seq toward maxExpendableEvents, and removes
// the oldest such event if that quota is exceeded.
func markExpendable(tx *store.Tx, seq uint64) error {
	count, err := expendableLog.Append(tx, seq)
	if err != nil || count <= maxExpendableEvents {
		return err
	}
	oldest, _ := expendableLog.EntriesAfter(tx, 0, 1) // a damaged entry must not stop the journal
	for _, e := range oldest {
		err = errors.Join(eventLog.Remove(tx, e.Value), expendableLog.Remove(tx, e.Seq))
	}
	if len(oldest) == 0 {
		_, err = expendableLog.Trim(tx, maxExpendableEvents)
	}
	return err
}

// trimLog removes the oldest events beyond maxEvents. Events from RecordLowPriorityEvent have their
// own quota and are not counted.
func trimLog(tx *store.Tx) error {
	newest, _ := expendableLog.Last(tx) // Seq is 0 if there is none
	_, err := eventLog.Trim(tx, maxEvents+int(min(newest.Seq, maxExpendableEvents)))
	return err
}

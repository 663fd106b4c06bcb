package events

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/node/model"
	"vmctl/store"
	"vmctl/vm/parse"
	"vmctl/vm/redact"
	"vmctl/vm/wait"
)

// Event severities.
const (
	Info    = "info"
	Warning = "warning"
	Alarm   = "alarm"
)

// maxEvents is how many events the log retains before it drops the oldest.
const maxEvents = 20000

var eventLog = store.NewLog[eventRecord]("events")

// eventRecord is the stored form of an event.
type eventRecord struct {
	Time     time.Time         `msgpack:"time"`
	Kind     string            `msgpack:"kind"`
	Guest    string            `msgpack:"guest"` // guest name at the time of the event
	Severity string            `msgpack:"severity"`
	Message  string            `msgpack:"message"`
	Detail   map[string]string `msgpack:"detail"`

	// The following fields let the agent send a notification for the event after a restart; see
	// Event.
	Position uint64     `msgpack:"position,omitempty"`
	ID       string     `msgpack:"id,omitempty"`
	State    AlarmState `msgpack:"state,omitempty"`
}

// entry is an event that is waiting to be stored. If the event raises or clears an alarm, alarm is
// the record to update.
type entry struct {
	Event eventRecord
	alarm alarmRecord

	expendable bool // the event is low-priority, and counts toward maxExpendableEvents instead of maxEvents
}

// Journal is the event log. Recording never waits for the disk: Run stores the recorded events in
// the background, in order. Each event is also passed to the notify callback immediately and in the
// same order, so that callback must not block.
type Journal struct {
	// FindGuest returns the identity of a guest, if it exists. It must be set before Run.
	FindGuest func(nameOrUUID string) model.GuestIdentity

	db      *store.DB
	node    string
	log     *slog.Logger
	notify  func(Event)
	runID   string                      // makes event IDs unique across agent runs
	cursors func() []NotificationCursor // returns each notification target's delivery position; nil if there are no targets

	flushing      sync.Mutex           // held while a batch is stored, to keep batches in order
	storedCursors []NotificationCursor // the notification targets' delivery positions as last stored

	scanning chan struct{} // semaphore that lets one reader at a time traverse the whole log; see scan

	Mu        sync.Mutex
	Pending   []entry
	position  uint64                   // serial number (Event.Position) of the newest event
	throttled map[string]throttleState // keyed by kind and guest
	wake      chan struct{}            // capacity 1
	stored    chan struct{}            // closed and replaced after each write, to wake readers that follow the log
}

// NewJournal returns the event log of the named node. notify receives each event that is to be notified.
func NewJournal(db *store.DB, nodeName string, log *slog.Logger, notify func(Event)) *Journal {
	var id [6]byte
	_, _ = rand.Read(id[:]) // never fails
	return &Journal{db: db, node: nodeName, log: log, notify: notify, runID: hex.EncodeToString(id[:]),
		FindGuest: func(string) model.GuestIdentity { return model.GuestIdentity{} },
		throttled: map[string]throttleState{}, scanning: make(chan struct{}, 1), wake: make(chan struct{}, 1), stored: make(chan struct{})}
}

// Record adds an event to the log. The trailing arguments are details, as alternating keys and
// values.
func (j *Journal) Record(severity, kind, guest, message string, keyValuePairs ...string) {
	j.add(entry{Event: newRecord(severity, kind, guest, message, keyValuePairs)})
}

func (j *Journal) add(e entry) {
	e.Event.Message = parse.ElideMiddle(redact.Text(e.Event.Message), maxMessage)
	event := e.Event
	level := map[string]slog.Level{Info: slog.LevelInfo, Warning: slog.LevelWarn, Alarm: slog.LevelError}[event.Severity]
	j.log.Log(context.Background(), level, event.Message, "event", event.Kind, "vm", event.Guest)
	j.Mu.Lock()
	j.position++
	e.Event.Position, e.Event.ID = j.position, fmt.Sprintf("%s-%d", j.runID, j.position)
	j.Pending = append(j.Pending, e)
	j.notify(e.Event.notification(j.node))
	j.Mu.Unlock()
	select {
	case j.wake <- struct{}{}:
	default:
	}
}

// guestUUIDPattern matches a UUID that is not part of a file path, so that replaceUUIDs leaves
// paths intact.
var guestUUIDPattern = regexp.MustCompile(`(^|[^/\w-])[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}($|[^/\w.-])`)

// replaceUUIDs replaces the UUIDs in text with the guest's name. Errors from lower layers know a
// guest only by its UUID.
func replaceUUIDs(guest, text string) string {
	if guest == "" {
		return text
	}
	return guestUUIDPattern.ReplaceAllString(text, "${1}"+strings.ReplaceAll(guest, "$", "$$")+"${2}")
}

// JoinLines joins the lines of a multi-line error message with semicolons.
func JoinLines(text string) string { return strings.ReplaceAll(text, "\n", "; ") }

// throttleInterval is the minimum time between two events of the same kind and guest in
// RecordThrottled. It keeps events that remote clients can trigger from pushing the real history
// out of the log.
const throttleInterval = 10 * time.Second

// throttleState holds the time at which a throttled event was last recorded, and the number of
// occurrences skipped since.
type throttleState struct {
	at      time.Time
	skipped int
}

// RecordThrottled records an event that a remote client or the guest itself can trigger at will, at
// most once per throttleInterval. The skipped occurrences go only to the agent's text log, and the
// next recorded event reports their number. guest is empty for a node event.
func (j *Journal) RecordThrottled(severity, kind, guest, message string) {
	key, now := kind+"/"+guest, time.Now()
	j.Mu.Lock()
	state := j.throttled[key]
	tooSoon := now.Sub(state.at) < throttleInterval
	if tooSoon {
		state.skipped++
		j.throttled[key] = state
	} else {
		j.throttled[key] = throttleState{at: now}
	}
	j.Mu.Unlock()
	if tooSoon {
		j.log.Info(message, "event", kind, "vm", guest)
		return
	}
	if state.skipped > 0 {
		message = fmt.Sprintf("%s (%d more times since %s)", message, state.skipped, state.at.Format(time.TimeOnly))
	}
	j.RecordLowPriorityEvent(severity, kind, guest, message)
}

// Run stores recorded events until ctx is done, and then flushes the remaining ones.
func (j *Journal) Run(ctx context.Context) {
	ticker := time.NewTicker(cursorFlushInterval)
	defer ticker.Stop()
	for done := false; !done; {
		select {
		case <-j.wake:
		case <-ticker.C:
			j.FlushWithNotificationCursors()
		case <-ctx.Done():
			done = true
		}
		j.Flush()
	}
}

// Flush stores all events recorded so far, together with each notification target's delivery
// position. It writes nothing if no event is pending.
func (j *Journal) Flush() { j.storePending(false) }

// FlushWithNotificationCursors is like Flush, but stores the notification targets' changed delivery
// positions even if no event is pending.
func (j *Journal) FlushWithNotificationCursors() { j.storePending(true) }

func (j *Journal) storePending(cursorsAlone bool) {
	j.flushing.Lock()
	defer j.flushing.Unlock()
	// Read the notification targets' delivery positions before the pending events, so that no
	// stored position refers to an event that is not stored yet.
	cursors := j.changedCursors()
	j.Mu.Lock()
	batch := j.Pending
	j.Pending = nil
	j.Mu.Unlock()
	if len(batch) == 0 && (cursors == nil || !cursorsAlone) {
		return
	}

	j.addUUIDs(batch)
	err := j.db.Update(func(tx *store.Tx) error {
		if cursors != nil {
			if _, err := cursorTable.Put(tx, store.SingletonKey, cursorRecord{Targets: cursors}); err != nil {
				return err
			}
		}
		for _, e := range batch {
			seq, err := eventLog.Append(tx, e.Event)
			if err != nil {
				return err
			}
			if e.Event.State != NoAlarmChange {
				if err := e.alarm.store(tx, e.Event.State); err != nil {
					return err
				}
			}
			if e.expendable {
				if err := markExpendable(tx, seq); err != nil {
					return err
				}
			}
			if seq%1000 == 0 {
				if err := trimLog(tx); err != nil {
					return err
				}
			}
		}
		return nil
	})
	var retry []entry
	if err != nil {
		retry = entriesToRetry(batch)
		j.log.Error("events not stored", "count", len(batch), "dropped", len(batch)-len(retry), "error", err)
	} else if cursors != nil {
		j.storedCursors = cursors
	}
	j.Mu.Lock()
	j.Pending = append(retry, j.Pending...)
	close(j.stored)
	j.stored = make(chan struct{})
	j.Mu.Unlock()
}

// addUUIDs ties events to their guests, whose names may change or pass to others. Record cannot do that, because its
// callers may hold a guest's lock.
func (j *Journal) addUUIDs(batch []entry) {
	for i := range batch {
		event := &batch[i].Event
		if event.Guest == "" || event.Detail[model.DetailUUID] != "" {
			continue
		}

		uuid := j.FindGuest(event.Guest).UUID
		if uuid != "" {
			detail := map[string]string{model.DetailUUID: uuid}
			maps.Copy(detail, event.Detail)
			event.Detail = detail
		}
	}
}

// maxRetriedEvents bounds the events that wait in memory while the database cannot be written.
const maxRetriedEvents = 1000

// entriesToRetry selects the events to write again after a database write has failed. It keeps the
// newest maxRetriedEvents, not counting low-priority events, which it drops. It also keeps the last
// change of each alarm, or the stored alarm state would be wrong after a restart.
func entriesToRetry(batch []entry) (retry []entry) {
	changed := map[string]bool{}
	for _, e := range slices.Backward(batch) {
		isAlarm := e.Event.State != NoAlarmChange
		if len(retry) < maxRetriedEvents && !e.expendable || isAlarm && !changed[e.alarm.key()] {
			retry = append(retry, e)
		}
		if isAlarm {
			changed[e.alarm.key()] = true
		}
	}
	slices.Reverse(retry)
	return retry
}

// Events yields the events that match filter, oldest first.
func (j *Journal) Events(ctx context.Context, filter model.EventFilter) iter.Seq2[model.Event, error] {
	return func(yield func(model.Event, error) bool) {
		var guest model.GuestIdentity
		for last := filter.After; ctx.Err() == nil; {
			more := j.NextWrite()
			page, err := j.scan(ctx, last)
			if err != nil {
				yield(model.Event{}, err)
				return
			}
			guest = cmp.Or(j.FindGuest(filter.VM), guest) // a follower sees a rename, and also the next guest of the name
			for _, event := range page {
				last = event.Sequence
				if (filter.VM != "" && !event.IsAbout(filter.VM, guest)) || !isSince(event.Time.Time, filter.Since) {
					continue
				}
				if !yield(event, nil) {
					return
				}
			}
			if len(page) > 0 {
				continue
			}
			if !filter.Follow {
				return
			}
			filter.Since = time.Time{} // what follows is new, even if the clock is set back
			select {
			case <-more:
			case <-ctx.Done():
			}
		}
		if !filter.Follow {
			yield(model.Event{}, ctx.Err()) // tells the caller that the list is incomplete
		}
	}
}

// NextWrite returns a channel that is closed when further events have been stored.
func (j *Journal) NextWrite() <-chan struct{} {
	j.Mu.Lock()
	defer j.Mu.Unlock()
	return j.stored
}

// isSince reports whether a time is between since and now. It is not if a clock that was ahead by days has given it.
func isSince(at, since time.Time) bool {
	return since.IsZero() || !at.Before(since) && time.Until(at) < 24*time.Hour
}

// pageSize is the maximum number of events read in one transaction.
const pageSize = 500

// EventsAfter returns one page of the stored events that follow a sequence number.
func (j *Journal) EventsAfter(afterSequence uint64) ([]model.Event, error) {
	var page []model.Event
	err := j.db.View(func(tx *store.Tx) error {
		entries, err := eventLog.EntriesAfter(tx, afterSequence, pageSize)
		for _, e := range entries {
			page = append(page, model.Event{
				Sequence: e.Seq, Time: model.Time{Time: e.Value.Time}, Node: j.node, Kind: e.Value.Kind, VM: e.Value.Guest,
				Severity: e.Value.Severity, Message: e.Value.Message, Detail: e.Value.Detail,
			})
		}
		return err
	})
	return page, err
}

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

// maxMessage is the maximum length of an event's message, in bytes. A message may quote client
// input.
const maxMessage = 8 << 10

// scan returns the next page of events, like EventsAfter, but limits the CPU use of clients that
// read the whole log. Readers take turns, and each sleeps after a full page for as long as the read
// took. Together they therefore use at most half a CPU.
func (j *Journal) scan(ctx context.Context, last uint64) ([]model.Event, error) {
	j.scanning <- struct{}{}
	defer func() { <-j.scanning }()
	began := time.Now()
	page, err := j.EventsAfter(last)
	if len(page) == pageSize {
		wait.Sleep(ctx, time.Since(began))
	}
	return page, err
}

package events

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"iter"
	"log/slog"
	"regexp"
	"strings"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/store"
	"vmctl/vm/parse"
	"vmctl/vm/redact"
)

// Severities of an event.
const (
	Info    = "info"
	Warning = "warning"
	Alarm   = "alarm"
)

// keepEvents is how many events the log holds before the oldest go.
const keepEvents = 20000

var eventLog = store.NewLog[eventRecord]("events")

// eventRecord is an event in the store.
type eventRecord struct {
	Time     time.Time         `msgpack:"time"`
	Kind     string            `msgpack:"kind"`
	Guest    string            `msgpack:"guest"` // name, as it was then
	Severity string            `msgpack:"severity"`
	Message  string            `msgpack:"message"`
	Detail   map[string]string `msgpack:"detail"`

	// What a later agent needs to tell of it: see notify.Event. Position 0: an agent
	// of before this field wrote it.
	Position uint64 `msgpack:"position,omitempty"`
	ID       string `msgpack:"id,omitempty"`
	State    State  `msgpack:"state,omitempty"`
}

// entry is an event on its way into the log; alarm is what one that begins or
// ends an alarm changes.
type entry struct {
	Event eventRecord
	alarm alarmRecord

	expendable bool // see RecordExpendable
}

// Journal is the event log. Recording never waits for the disk: a writer of
// its own stores what has been recorded, in order. Every event goes to tell,
// too, at once and in the same order, which must not wait either.
type Journal struct {
	db    *store.DB
	node  string
	log   *slog.Logger
	tell  func(Event)
	run   string         // tells the ids of this run from others'
	heard func() []Heard // how far the targets are; nil: there are none

	flushing sync.Mutex // held while a batch is stored: batches keep their order
	kept     []Heard    // what is stored of heard

	scanning chan struct{} // capacity 1: see scan

	Mu       sync.Mutex
	Pending  []entry
	position uint64           // of the newest event
	recorded map[string]often // by kind and guest
	wake     chan struct{}    // capacity 1
	stored   chan struct{}    // closed and replaced when something was stored
}

func NewJournal(db *store.DB, node string, log *slog.Logger, tell func(Event)) *Journal {
	var id [6]byte
	_, _ = rand.Read(id[:]) // never fails
	return &Journal{db: db, node: node, log: log, tell: tell, run: hex.EncodeToString(id[:]),
		recorded: map[string]often{}, scanning: make(chan struct{}, 1), wake: make(chan struct{}, 1), stored: make(chan struct{})}
}

// Record notes an event; detail is pairs of key and value.
func (j *Journal) Record(severity, kind, guest, message string, detail ...string) {
	j.add(entry{Event: newRecord(severity, kind, guest, message, detail)})
}

func (j *Journal) add(e entry) {
	e.Event.Message = parse.Shorten(redact.Text(e.Event.Message), maxMessage)
	event := e.Event
	level := map[string]slog.Level{Info: slog.LevelInfo, Warning: slog.LevelWarn, Alarm: slog.LevelError}[event.Severity]
	j.log.Log(context.Background(), level, event.Message, "event", event.Kind, "vm", event.Guest)
	j.Mu.Lock()
	j.position++
	e.Event.Position, e.Event.ID = j.position, fmt.Sprintf("%s-%d", j.run, j.position)
	j.Pending = append(j.Pending, e)
	j.tell(e.Event.notice(j.node))
	j.Mu.Unlock()
	select {
	case j.wake <- struct{}{}:
	default:
	}
}

// uuid is a guest's where it does not stand in a path, which has to stay one.
var uuid = regexp.MustCompile(`(^|[^/\w-])[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}($|[^/\w.-])`)

// named calls the guest that a text is about by its name: errors from below know only its
// UUID.
func named(guest, text string) string {
	if guest == "" {
		return text
	}
	return uuid.ReplaceAllString(text, "${1}"+strings.ReplaceAll(guest, "$", "$$")+"${2}")
}

// OneLine joins the lines of an error that has several.
func OneLine(text string) string { return strings.ReplaceAll(text, "\n", "; ") }

// strangersEvery bounds how often a kind of event that strangers can cause is
// stored: they must not push the real history out.
const strangersEvery = 10 * time.Second

// often is an event that comes often: when it was recorded, and how many were not since.
type often struct {
	at      time.Time
	skipped int
}

// Seldom records an event that a stranger, or the guest itself, can cause at will;
// those that come too soon are only logged, and counted in the next one. guest is
// empty for one of the node.
func (j *Journal) Seldom(severity, kind, guest, message string) {
	key, now := kind+"/"+guest, time.Now()
	j.Mu.Lock()
	was := j.recorded[key]
	soon := now.Sub(was.at) < strangersEvery
	if soon {
		was.skipped++
		j.recorded[key] = was
	} else {
		j.recorded[key] = often{at: now}
	}
	j.Mu.Unlock()
	if soon {
		j.log.Info(message, "event", kind, "vm", guest)
		return
	}
	if was.skipped > 0 {
		message = fmt.Sprintf("%s (%d more times since %s)", message, was.skipped, was.at.Format(time.TimeOnly))
	}
	j.RecordExpendable(severity, kind, guest, message)
}

// Keep stores events until ctx ends, then the last ones.
func (j *Journal) Keep(ctx context.Context) {
	often := time.NewTicker(keepHeard)
	defer often.Stop()
	for done := false; !done; {
		select {
		case <-j.wake:
		case <-often.C:
			j.FlushHeard()
		case <-ctx.Done():
			done = true
		}
		j.Flush()
	}
}

// Flush stores what was recorded before it was called, and with it how far the
// targets of notifications are.
func (j *Journal) Flush() { j.storePending(false) }

// FlushHeard does, too, where nothing was recorded.
func (j *Journal) FlushHeard() { j.storePending(true) }

func (j *Journal) storePending(heardAlone bool) {
	j.flushing.Lock()
	defer j.flushing.Unlock()
	heard := j.news() // before the batch is taken: it is of what is stored with it, or was
	j.Mu.Lock()
	batch := j.Pending
	j.Pending = nil
	j.Mu.Unlock()
	if len(batch) == 0 && (heard == nil || !heardAlone) {
		return
	}
	err := j.db.Update(func(tx *store.Tx) error {
		if heard != nil {
			if _, err := heardTable.Put(tx, store.Only, heardRecord{Targets: heard}); err != nil {
				return err
			}
		}
		for _, e := range batch {
			seq, err := eventLog.Append(tx, e.Event)
			if err != nil {
				return err
			}
			if e.Event.State != Plain {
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
	if err != nil {
		j.log.Error("events not stored", "count", len(batch), "error", err)
	} else if heard != nil {
		j.kept = heard
	}
	j.Mu.Lock()
	close(j.stored)
	j.stored = make(chan struct{})
	j.Mu.Unlock()
}

// Events yields what the filter selects.
func (j *Journal) Events(ctx context.Context, filter api.EventFilter) iter.Seq2[api.Event, error] {
	return func(yield func(api.Event, error) bool) {
		for last := filter.After; ctx.Err() == nil; {
			j.Mu.Lock()
			more := j.stored
			j.Mu.Unlock()
			page, err := j.scan(ctx, last)
			if err != nil {
				yield(api.Event{}, err)
				return
			}
			for _, event := range page {
				last = event.Sequence
				if filter.VM != "" && event.VM != filter.VM || event.Time.Before(filter.Since) {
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
			select {
			case <-more:
			case <-ctx.Done():
			}
		}
		if !filter.Follow {
			yield(api.Event{}, ctx.Err()) // the list is incomplete
		}
	}
}

// pageSize bounds what is read from the log in one transaction.
const pageSize = 500

func (j *Journal) After(last uint64) ([]api.Event, error) {
	var page []api.Event
	err := j.db.View(func(tx *store.Tx) error {
		entries, err := eventLog.Since(tx, last, pageSize)
		for _, e := range entries {
			page = append(page, api.Event{
				Sequence: e.Seq, Time: api.Time{Time: e.Value.Time}, Node: j.node, Kind: e.Value.Kind, VM: e.Value.Guest,
				Severity: e.Value.Severity, Message: e.Value.Message, Detail: e.Value.Detail,
			})
		}
		return err
	})
	return page, err
}

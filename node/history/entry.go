package history

import (
	"strings"
	"time"

	"vmctl/node/availability"
	"vmctl/node/model"
)

// Entry has one of its pointers set.
type Entry struct {
	Stream string `msgpack:"o"` // the writer's node, a slash, and a random part
	Serial uint64 `msgpack:"q"` // rises within the stream
	// NotBefore is set if the writer's clock had fallen behind, to the latest time that the writer had known.
	NotBefore int64 `msgpack:"n,omitempty"`

	Event    *AuditEvent            `msgpack:"a,omitempty"`
	Change   *availability.Change   `msgpack:"c,omitempty"`
	Watch    *availability.Watch    `msgpack:"w,omitempty"`
	Takeover *availability.Takeover `msgpack:"t,omitempty"`
	Backup   *availability.Backup   `msgpack:"b,omitempty"`
}

// AuditEvent is an event of a node's audit log.
type AuditEvent struct {
	Node     string            `msgpack:"node"`
	Sequence uint64            `msgpack:"sequence"` // in that node's event log
	TimeMS   int64             `msgpack:"time_ms"`
	Kind     string            `msgpack:"kind"`
	Guest    string            `msgpack:"guest,omitempty"`
	Severity string            `msgpack:"severity"`
	Message  string            `msgpack:"message"`
	Detail   map[string]string `msgpack:"detail,omitempty"`
	// Topic is the same for events that repeat each other.
	Topic string `msgpack:"topic"`
}

// NewAuditEvent converts an event.
func NewAuditEvent(e model.Event, topic string) *AuditEvent {
	return &AuditEvent{
		Node: e.Node, Sequence: e.Sequence, TimeMS: e.Time.UnixMilli(), Kind: e.Kind, Guest: e.VM, Severity: e.Severity,
		Message: e.Message, Detail: e.Detail, Topic: topic,
	}
}

// Event is the inverse of NewAuditEvent.
func (e *AuditEvent) Event() model.Event {
	return model.Event{
		Node: e.Node, Sequence: e.Sequence, Time: model.Time{Time: time.UnixMilli(e.TimeMS)}, Kind: e.Kind, VM: e.Guest, Severity: e.Severity,
		Message: e.Message, Detail: e.Detail,
	}
}

func (e Entry) writer() string {
	node, _, _ := strings.Cut(e.Stream, "/")
	return node
}

// time is in Unix seconds.
func (e Entry) time() int64 {
	switch {
	case e.Event != nil:
		return e.Event.TimeMS / 1000
	case e.Change != nil:
		return e.Change.Time
	case e.Watch != nil:
		return e.Watch.Until
	case e.Takeover != nil:
		return e.Takeover.Time
	case e.Backup != nil:
		return e.Backup.TimeMS / 1000
	}
	return 0
}

func (e Entry) topic() string {
	switch {
	case e.Event != nil:
		return "event " + e.Event.Topic
	case e.Change != nil:
		return "change " + e.Change.Guest
	case e.Watch != nil:
		return "watch " + e.Watch.Node
	case e.Takeover != nil:
		return "takeover " + e.Takeover.Guest
	case e.Backup != nil:
		return "backup " + e.Backup.Guest
	}
	return ""
}

// fixedBytes is more than the file needs for any entry, apart from an event's texts.
const fixedBytes = 256

// bytes estimates the room that the entry takes in the file.
func (e Entry) bytes() int64 {
	if e.Event == nil {
		return fixedBytes
	}

	size := fixedBytes + len(e.Event.Message) + len(e.Event.Guest) + len(e.Event.Topic)
	for key, value := range e.Event.Detail {
		size += len(key) + len(value) + 4
	}
	return int64(size)
}

// AddTo adds the entry to the facts for a report, unless it is an event.
func (e Entry) AddTo(facts *availability.Facts) {
	switch {
	case e.Change != nil:
		facts.Changes = append(facts.Changes, *e.Change)
	case e.Watch != nil:
		facts.Watches = append(facts.Watches, *e.Watch)
	case e.Takeover != nil:
		facts.Takeovers = append(facts.Takeovers, *e.Takeover)
	case e.Backup != nil:
		facts.Backups = append(facts.Backups, *e.Backup)
	}
}

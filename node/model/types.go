package model

import (
	"fmt"
	"time"
)

// Event is one entry of the event log.
type Event struct {
	Sequence uint64            `json:"sequence"`
	Time     Time              `json:"time"`
	Node     string            `json:"node"`
	Kind     string            `json:"kind"`
	VM       string            `json:"vm,omitempty"`
	Severity string            `json:"severity"` // info, warning, alarm
	Message  string            `json:"message"`
	Detail   map[string]string `json:"detail,omitempty"`
}

// DetailUUID is the key in Event.Detail of the guest's UUID. It is missing if no guest had the event's name when it was stored.
const DetailUUID = "uuid"

// GuestIdentity tells a guest from others that have had its name. It is zero for a guest that does not exist.
type GuestIdentity struct {
	UUID    string
	Created time.Time
}

// IsAbout reports whether an event is about the guest that has a name or UUID now. If none has it, every former guest counts.
func (e Event) IsAbout(nameOrUUID string, guest GuestIdentity) bool {
	uuid := e.Detail[DetailUUID]
	switch {
	case guest.UUID == "":
		return e.VM == nameOrUUID || uuid == nameOrUUID
	case uuid == "":
		return e.VM == nameOrUUID && !e.Time.Before(guest.Created)
	default:
		return uuid == guest.UUID
	}
}

// EventFilter selects events.
type EventFilter struct {
	VM     string
	Since  time.Time
	After  uint64 // select only events with a higher sequence number
	Follow bool
	Peer   bool // read the event log of the other node of a cluster of two, which must be reachable
	// Failovers selects the kinds of events that failovers are reconstructed from. Follow ignores it.
	Failovers bool
	// Audit selects the audit events of all present and former nodes from the site's history. Only VM and Since apply to them.
	Audit bool
}

// Alarm is a problem that stays active until its cause is resolved.
type Alarm struct {
	Kind  string `json:"kind"`
	VM    string `json:"vm,omitempty"`
	Text  string `json:"text"`
	Since Time   `json:"since"`
}

// MemberState is the state that a node announces to the others: in service, in maintenance or shut
// down.
type MemberState string

// Values of MemberState.
const (
	MemberInService   MemberState = ""
	MemberMaintenance MemberState = "maintenance"
	MemberDown        MemberState = "down" // the node was shut down deliberately
)

// Removal lists the files that removing a guest deleted and the files that it left in place.
type Removal struct {
	Deleted  []RemovalFile `json:"deleted,omitempty"`
	Left     []RemovalFile `json:"left,omitempty"`
	Warnings []string      `json:"warnings,omitempty"`
}

// RemovalFile is a file or directory of a removed guest.
type RemovalFile struct {
	Node string `json:"node"`
	Path string `json:"path,omitempty"` // empty if the file is on another node, and only that node knows its path
	What string `json:"what"`           // human-readable description
}

// String returns a human-readable description of the file.
func (f RemovalFile) String() string {
	if f.Path == "" {
		return fmt.Sprintf("%s on %s", f.What, f.Node)
	}
	return fmt.Sprintf("%s on %s (%s)", f.Path, f.Node, f.What)
}

// Time is a time.Time that is encoded in JSON as RFC 3339 with milliseconds.
type Time struct{ time.Time }

const timeLayout = "2006-01-02T15:04:05.000Z07:00"

// MarshalText implements encoding.TextMarshaler.
func (t Time) MarshalText() ([]byte, error) { return []byte(t.UTC().Format(timeLayout)), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (t *Time) UnmarshalText(text []byte) (err error) {
	t.Time, err = time.Parse(time.RFC3339, string(text))
	return err
}

// MarshalJSON overrides the encoding of the embedded time.Time.
func (t Time) MarshalJSON() ([]byte, error) {
	text, err := t.MarshalText()
	return append(append([]byte{'"'}, text...), '"'), err
}

// UnmarshalJSON is the inverse of MarshalJSON.
func (t *Time) UnmarshalJSON(data []byte) error {
	if len(data) < 2 || data[0] != '"' {
		return Errorf(Usage, "not a time: %s", data)
	}
	return t.UnmarshalText(data[1 : len(data)-1])
}

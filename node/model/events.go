package model

import "time"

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

// EventFilter selects events.
type EventFilter struct {
	VM     string
	Since  time.Time
	After  uint64 // select only events with a higher sequence number
	Follow bool
	Peer   bool // read the event log of the other node of a cluster of two, which must be reachable
}

// Alarm is a problem that stays active until its cause is resolved.
type Alarm struct {
	Kind  string `json:"kind"`
	VM    string `json:"vm,omitempty"`
	Text  string `json:"text"`
	Since Time   `json:"since"`
}

package vm

import (
	"encoding/json"
	"time"
)

// RunState is QEMU's word for what a guest does, plus "stopped" for a guest
// without a QEMU. Words that later versions of QEMU add are passed on.
type RunState string

// The run states this program acts on.
const (
	StateStopped   RunState = "stopped"
	StateRunning   RunState = "running"
	StatePaused    RunState = "paused"
	StateShutdown  RunState = "shutdown"
	StateSuspended RunState = "suspended"
	StateIOError   RunState = "io-error"
	StatePanicked  RunState = "guest-panicked"
)

// EventKind tells events apart.
type EventKind string

// Values of EventKind.
const (
	// EventRunState: the state changed and stayed so for Settle. The short
	// pauses of checkpoints are not reported.
	EventRunState EventKind = "run-state"
	// EventShutdown: the guest is switching itself off; EventExited follows.
	EventShutdown EventKind = "guest-shutdown"
	// EventReset: the guest reboots.
	EventReset EventKind = "reset"
	// EventPanicked: the guest's kernel gave up. It stays, stopped.
	EventPanicked EventKind = "guest-panicked"
	// EventUnplugged: the guest has let go of a device.
	EventUnplugged EventKind = "unplugged"
	// EventExited: QEMU is gone. The last event.
	EventExited EventKind = "exited"
	// EventMonitorLost: QEMU runs on but cannot be spoken to. Close and adopt.
	EventMonitorLost EventKind = "monitor-lost"
)

// Event is something that happened to a guest.
type Event struct {
	Kind  EventKind
	Time  time.Time
	State RunState // after the event
	Exit  Exit     // of EventExited
}

// Settle is how long a change of state must last to be reported.
const Settle = 500 * time.Millisecond

// Tracker turns QEMU's events into a state and into events of the guest. It is
// owned by one goroutine and knows no clock.
type Tracker struct {
	State    RunState
	Reported RunState
	Ending   Ending
	IOError  bool
}

// Apply takes one event of QEMU. kind is empty if nothing is to be told at once.
func (t *Tracker) Apply(name string, data json.RawMessage) (kind EventKind) {
	var detail struct {
		Guest  bool   `json:"guest"`
		Reason string `json:"reason"`
		Action string `json:"action"`
	}
	_ = json.Unmarshal(data, &detail) // absent in many events, all fields are optional
	switch name {
	case "STOP":
		switch {
		case t.State == StateShutdown:
		case t.Ending.Panicked:
			t.State = StatePanicked
		case t.IOError:
			t.State = StateIOError
		default:
			t.State = StatePaused
		}
	case "RESUME", "WAKEUP":
		t.State, t.IOError, t.Ending.Panicked = StateRunning, false, false
	case "DEVICE_DELETED":
		return EventUnplugged
	case "SUSPEND":
		t.State = StateSuspended
	case "BLOCK_IO_ERROR":
		t.IOError, t.Ending.DiskError = t.IOError || detail.Action == "stop", true
	case "BLOCK_JOB_ERROR":
		t.Ending.DiskError = true
	case "GUEST_PANICKED":
		if detail.Action == "run" {
			return "" // crash kernel takes over
		}
		t.Ending.Panicked, t.State, t.Reported = true, StatePanicked, StatePanicked
		return EventPanicked
	case "RESET":
		if detail.Guest || detail.Reason == "host-qmp-system-reset" {
			t.Ending.Panicked = false
			return EventReset
		}
	case "SHUTDOWN":
		if t.State == StateShutdown { // the agent ends a QEMU that has waited
			return ""
		}
		t.Ending.Cause = detail.Reason
		if detail.Reason == "guest-shutdown" {
			t.State, t.Reported = StateShutdown, StateShutdown
			return EventShutdown
		}
	}
	return ""
}

// Changed says whether the state is other than the one reported, and marks it
// as reported.
func (t *Tracker) Changed() bool {
	changed := t.State != t.Reported
	t.Reported = t.State
	return changed
}

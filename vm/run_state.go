package vm

import (
	"encoding/json"
	"time"
)

// RunState is a QEMU run state, or "stopped" for a guest without a QEMU process. States added by
// later QEMU versions are passed through.
type RunState string

// The run states that vmctl acts on.
const (
	StateStopped   RunState = "stopped"
	StateRunning   RunState = "running"
	StatePaused    RunState = "paused"
	StateShutdown  RunState = "shutdown"
	StateSuspended RunState = "suspended"
	StateIOError   RunState = "io-error"
	StatePanicked  RunState = "guest-panicked"
)

// EventKind is the type of an Event.
type EventKind string

// Values of EventKind.
const (
	// EventRunState reports a new run state. A state other than running is reported only after 500
	// ms (runStateDebounce), so the short pauses of checkpoints cause no event.
	EventRunState EventKind = "run-state"
	// EventShutdown reports that the guest is powering off. EventExited follows.
	EventShutdown EventKind = "guest-shutdown"
	// EventReset reports that the guest is rebooting.
	EventReset EventKind = "reset"
	// EventPanicked reports a guest kernel panic. QEMU keeps the guest paused.
	EventPanicked EventKind = "guest-panicked"
	// EventUnplugged reports that the guest has released a device.
	EventUnplugged EventKind = "unplugged"
	// EventDiskError reports that a request to a disk has failed for another reason than a lack of
	// space.
	EventDiskError EventKind = "disk-error"
	// EventExited reports that QEMU has exited. It is always the last event.
	EventExited EventKind = "exited"
	// EventMonitorLost reports that QEMU is running but the monitor connection is lost. The caller
	// should close the Machine and connect to the same QEMU with a new one.
	EventMonitorLost EventKind = "monitor-lost"
)

// Event is a change in the lifecycle of a guest.
type Event struct {
	Kind  EventKind
	Time  time.Time
	State RunState // the state after the event
	Exit  Exit     // set for EventExited

	DiskError DiskError // set for EventDiskError
}

// runStateDebounce is how long a guest must remain stopped before the change is reported.
const runStateDebounce = 500 * time.Millisecond

// runStateTracker derives the run state and guest events from QMP events. It does no I/O, reads no
// clock and is not safe for concurrent use.
type runStateTracker struct {
	State    RunState
	Reported RunState
	Evidence exitEvidence
	IOError  bool

	DiskError DiskError // the error of the last EventDiskError
	// Since the guest last resumed, an error has paused it for a lack of space or quota, or for another reason.
	PausedForSpace, PausedForFailure bool
}

// Apply processes one QMP event. It returns the kind of event to publish immediately, or "" if
// there is none.
func (t *runStateTracker) Apply(name string, data json.RawMessage) (kind EventKind) {
	var detail struct {
		Guest  bool   `json:"guest"`
		Reason string `json:"reason"`
		Action string `json:"action"`
	}
	_ = json.Unmarshal(data, &detail) // many events have no data; all fields are optional
	switch name {
	case "STOP":
		switch {
		case t.State == StateShutdown:
		case t.Evidence.Panicked:
			t.State = StatePanicked
		case t.IOError:
			t.State = StateIOError
		default:
			t.State = StatePaused
		}
	case "RESUME", "WAKEUP":
		t.State, t.IOError, t.Evidence.Panicked = StateRunning, false, false
		t.PausedForSpace, t.PausedForFailure = false, false
	case "DEVICE_DELETED":
		return EventUnplugged
	case "SUSPEND":
		t.State = StateSuspended
	case "BLOCK_IO_ERROR":
		t.IOError, t.Evidence.DiskError = t.IOError || detail.Action == "stop", true
		failure, ok := parseDiskError(data)
		if detail.Action == "stop" {
			t.PausedForSpace, t.PausedForFailure = t.PausedForSpace || !ok, t.PausedForFailure || ok
		}
		if ok {
			t.DiskError = failure
			return EventDiskError
		}
	case "BLOCK_JOB_ERROR":
		t.Evidence.DiskError = true
	case "GUEST_PANICKED":
		if detail.Action == "run" {
			return "" // the guest's kdump kernel takes over
		}
		t.Evidence.Panicked, t.State, t.Reported = true, StatePanicked, StatePanicked
		return EventPanicked
	case "RESET":
		if detail.Guest || detail.Reason == "host-qmp-system-reset" {
			t.Evidence.Panicked = false
			return EventReset
		}
	case "SHUTDOWN":
		if t.State == StateShutdown { // a second SHUTDOWN event, caused by Quit after the guest's shutdown
			return ""
		}
		t.Evidence.Cause = detail.Reason
		if detail.Reason == "guest-shutdown" {
			t.State, t.Reported = StateShutdown, StateShutdown
			return EventShutdown
		}
	}
	return ""
}

// MarkReported marks the current state as reported, and reports whether it differs from the
// previously reported state.
func (t *runStateTracker) MarkReported() bool {
	changed := t.State != t.Reported
	t.Reported = t.State
	return changed
}

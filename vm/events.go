package vm

import (
	"context"
	"encoding/json"
	"strings"
	"sync"
	"syscall"
	"time"

	"vmctl/vm/qmp"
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

	// eventViewError is a failed write that a point-in-time view may have caused. It is not published.
	eventViewError EventKind = "view-error"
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

	backupJobs int           // how many disks have a point-in-time view that the guest's writes pass through
	retryDelay time.Duration // of the last eventViewError
}

// Apply processes one QMP event. It returns the kind of event to publish immediately, or "" if
// there is none.
func (t *runStateTracker) Apply(name string, data json.RawMessage) (kind EventKind) {
	var detail struct {
		Guest  bool   `json:"guest"`
		Reason string `json:"reason"`
		Action string `json:"action"`
		Device string `json:"device"`
		JobID  string `json:"id"`
		Status string `json:"status"`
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
		if detail.Action != "stop" && isOfBorrowedDevice(data) {
			return ""
		}
		t.IOError, t.Evidence.DiskError = t.IOError || detail.Action == "stop", true
		failure, ok := parseDiskError(data)
		if detail.Action == "stop" {
			t.PausedForSpace, t.PausedForFailure = t.PausedForSpace || !ok, t.PausedForFailure || ok
		}
		// An exiting QEMU detaches its disks, and then fails the requests that were still queued.
		if isExiting := t.Evidence.Cause != ""; ok && !(isExiting && strings.EqualFold(failure.Reason, syscall.ENOMEDIUM.Error())) {
			t.DiskError = failure
			if t.backupJobs > 0 && detail.Action == "stop" && failure.Operation == "write" {
				t.retryDelay = viewRetryDelay(data)
				return eventViewError
			}
			return EventDiskError
		}
	case "JOB_STATUS_CHANGE":
		switch {
		case !strings.HasPrefix(detail.JobID, backupJobPrefix):
		case detail.Status == "created":
			t.backupJobs++
		case detail.Status == "null":
			t.backupJobs = max(0, t.backupJobs-1) // an earlier agent may have started the job
		}
	case "BLOCK_JOB_ERROR":
		if !strings.HasPrefix(detail.Device, scratchJobPrefix) { // that job touches no disk
			t.Evidence.DiskError = true
		}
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

// watcher is the goroutine that turns a machine's QMP events into Events. It owns the
// runStateTracker.
type watcher struct {
	machine *Machine
	events  <-chan qmp.Event
	tracker runStateTracker
	retried chan error // the result of retryWithoutViews; nil unless that runs
}

func (w *watcher) run() {
	debounce, monitorLost := newStoppedTimer(), newStoppedTimer()
	defer debounce.Stop()
	defer monitorLost.Stop()
	for {
		select {
		case <-w.machine.closing:
			return
		case <-w.machine.guard.Done():
			w.drain()
			w.finish()
			return
		case e, ok := <-w.events:
			if !ok {
				// The monitor connection has closed, which is usually the first sign that QEMU has
				// exited.
				w.events = nil
				monitorLost.Reset(exitGracePeriod)
				continue
			}
			before := w.tracker.State
			w.handle(e)
			switch {
			case w.tracker.State == w.tracker.Reported:
				debounce.Stop()
			case w.tracker.State == StateRunning:
				// Report the running state immediately, because checkpoints may pause the guest
				// again before the debounce timer fires.
				debounce.Stop()
				w.tracker.MarkReported()
				w.publish(Event{Kind: EventRunState, Time: time.Now()})
			case w.tracker.State != before:
				debounce.Reset(runStateDebounce)
			}
		case err := <-w.retried:
			w.retried = nil
			if err != nil {
				w.machine.log.Warn("cannot repeat a failed write without the capture of the disks", "error", err)
				w.publish(Event{Kind: EventDiskError, Time: time.Now(), DiskError: w.tracker.DiskError})
			}
		case <-debounce.C:
			if w.tracker.MarkReported() {
				w.publish(Event{Kind: EventRunState, Time: time.Now()})
			}
		case <-monitorLost.C:
			w.machine.log.Warn("the guest runs but its monitor is gone; adopt it again")
			w.publish(Event{Kind: EventMonitorLost, Time: time.Now()})
		}
	}
}

// ReportedRunState returns the run state as the events have told it, which ignores the pauses for checkpoints. It returns ""
// once the monitor is lost.
func (m *Machine) ReportedRunState() RunState {
	state, _ := m.reportedState.Load().(RunState)
	return state
}

// newStoppedTimer returns a timer that is not running.
func newStoppedTimer() *time.Timer {
	t := time.NewTimer(time.Hour)
	t.Stop()
	return t
}

func (w *watcher) handle(e qmp.Event) {
	if e.Name == "STOP" {
		w.machine.attached.releaseReplies()
	}

	kind := w.tracker.Apply(e.Name, e.Data)
	w.machine.onlyLacksSpace.Store(w.tracker.PausedForSpace && !w.tracker.PausedForFailure)
	switch kind {
	case "":
	case eventViewError:
		w.startRetry()
	default:
		w.publish(Event{Kind: kind, Time: e.Time, DiskError: w.tracker.DiskError})
	}
}

// startRetry runs retryWithoutViews in the background. One run covers all writes that have failed through the views.
func (w *watcher) startRetry() {
	if w.retried != nil {
		return
	}
	w.machine.log.Warn("a write has failed during a capture of the disks; ending the capture and repeating the write", "error", w.tracker.DiskError.String())

	retried := make(chan error, 1)
	w.retried = retried
	time.AfterFunc(w.tracker.retryDelay, func() {
		ctx, cancel := context.WithTimeout(context.Background(), commandTimeout)
		defer cancel()
		retried <- w.machine.retryWithoutViews(ctx)
	})
}

// drain processes the events that QEMU sent before it exited.
func (w *watcher) drain() {
	late := time.NewTimer(exitGracePeriod)
	defer late.Stop()
	for w.events != nil {
		select {
		case e, ok := <-w.events:
			if !ok {
				return
			}
			w.handle(e)
		case <-late.C:
			return
		case <-w.machine.closing:
			return
		}
	}
}

func (w *watcher) finish() {
	select {
	case <-w.machine.stopRequested:
		w.tracker.Evidence.Requested = true
	default:
	}
	w.tracker.Evidence.Failed, _ = w.machine.failureReason.Load().(ExitReason)
	w.machine.exit = w.tracker.Evidence.ClassifyExitFromGuard(w.machine.guard)
	w.tracker.State = StateStopped
	close(w.machine.done)
	w.machine.log.Info("guest ended", "reason", w.machine.exit.Reason, "code", w.machine.exit.Code, "signal", w.machine.exit.Signal)
	w.publish(Event{Kind: EventExited, Time: time.Now(), Exit: w.machine.exit})
}

func (w *watcher) publish(e Event) {
	e.State = w.tracker.State
	switch e.Kind {
	case EventMonitorLost:
		w.machine.reportedState.Store(RunState(""))
	case EventExited:
		w.machine.reportedState.Store(StateStopped)
	default:
		w.machine.reportedState.Store(w.tracker.Reported)
	}

	if slow := w.machine.broadcaster.Publish(e); slow > 0 {
		w.machine.log.Warn("an event subscriber is too slow and has missed events", "readers", slow)
	}
}

// subscriberBacklog is the number of events buffered for a subscriber before the oldest are
// dropped.
const subscriberBacklog = 64

// eventBroadcaster delivers events to any number of subscribers without ever blocking on one. The
// zero value is ready to use.
type eventBroadcaster[Event any] struct {
	mu          sync.Mutex
	subscribers map[chan Event]struct{}
	closed      bool
}

// Subscribe returns a channel of future events and a function that cancels the subscription.
// Cancelling or Close closes the channel.
func (f *eventBroadcaster[Event]) Subscribe() (<-chan Event, func()) {
	ch := make(chan Event, subscriberBacklog)
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.closed {
		close(ch)
		return ch, func() {}
	}
	if f.subscribers == nil {
		f.subscribers = map[chan Event]struct{}{}
	}
	f.subscribers[ch] = struct{}{}
	return ch, func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		if _, ok := f.subscribers[ch]; ok {
			delete(f.subscribers, ch)
			close(ch)
		}
	}
}

// Publish sends e to all subscribers and returns how many had a full backlog. Such a subscriber
// loses its oldest event, never the newest, because the final event reports how the guest exited.
func (f *eventBroadcaster[Event]) Publish(e Event) (overflowed int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for ch := range f.subscribers {
		select {
		case ch <- e:
			continue
		default:
			overflowed++
		}
		select {
		case <-ch:
		default:
		}
		ch <- e // cannot block: only Publish sends, under the lock
	}
	return overflowed
}

// Close closes the channels of all current and future subscribers.
func (f *eventBroadcaster[Event]) Close() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.closed = true
	for ch := range f.subscribers {
		close(ch)
	}
	f.subscribers = nil
}

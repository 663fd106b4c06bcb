package vm

import (
	"time"

	"vmctl/vm/qmp"
)

// watcher is the goroutine that turns a machine's QMP events into Events. It owns the
// runStateTracker.
type watcher struct {
	machine *Machine
	events  <-chan qmp.Event
	tracker runStateTracker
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

// newStoppedTimer returns a timer that is not running.
func newStoppedTimer() *time.Timer {
	t := time.NewTimer(time.Hour)
	t.Stop()
	return t
}

func (w *watcher) handle(e qmp.Event) {
	kind := w.tracker.Apply(e.Name, e.Data)
	w.machine.onlyLacksSpace.Store(w.tracker.PausedForSpace && !w.tracker.PausedForFailure)
	if kind != "" {
		w.publish(Event{Kind: kind, Time: e.Time, DiskError: w.tracker.DiskError})
	}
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
	if slow := w.machine.broadcaster.Publish(e); slow > 0 {
		w.machine.log.Warn("an event subscriber is too slow and has missed events", "readers", slow)
	}
}

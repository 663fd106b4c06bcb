package vm

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"vmctl/vm/disk"
	"vmctl/vm/guard"
)

const (
	// answer bounds a command that QEMU answers at once unless it hangs.
	answer = 10 * time.Second
	// guardAnswer is how long the guard may take to kill QEMU.
	guardAnswer = 5 * time.Second
	// killWait is how long a killed QEMU may take to be gone.
	killWait = 15 * time.Second
	// lastWords is how long events may lag behind the end of QEMU, and the end
	// of QEMU behind the loss of its monitor.
	lastWords = 2 * time.Second
)

// Machine is the QEMU that runs a guest on this host, and the connections to it and
// its guard. All methods may be called concurrently. Close lets go of it, the guest
// runs on.
type Machine struct {
	platform Platform
	spec     atomic.Pointer[Spec]
	layout   Layout
	log      *slog.Logger
	monitor  Monitor // nil while it is only found
	guard    Guard
	devices  devices
	screen   screen

	feed      Feed[Event]
	exclusive chan struct{} // holds a token while nobody changes the run state
	failed    atomic.Value  // ExitReason for which the guest was given up; none: nil
	requested chan struct{} // closed once somebody here asked for the end
	asked     chan struct{} // one token: the right to close requested
	closing   chan struct{}
	closeOnce chan struct{} // one token: the right to close closing
	finished  chan struct{} // the watching goroutine has returned
	done      chan struct{} // QEMU is gone, exit is set
	exit      Exit

	pausedAt atomic.Pointer[time.Time] // WatchStops sets it; nil: the guest runs
}

// Found is a machine that runs under its guard since before this agent. Before Adopt
// nothing is asked of QEMU: one that flushes its disks answers nobody until their
// mirrors' sockets are served.
func Found(p Platform, s Spec, l Layout, warden Guard) *Machine {
	m := &Machine{
		platform: p, layout: l, log: p.Log.With("vm", s.Name), guard: warden,
		exclusive: token(), requested: make(chan struct{}), asked: token(),
		closing: make(chan struct{}), closeOnce: token(), finished: make(chan struct{}), done: make(chan struct{}),
	}
	m.spec.Store(&s)
	return m
}

// join speaks to QEMU, and follows it from here on.
func (m *Machine) join(ctx context.Context, monitor Monitor) error {
	m.monitor = confined{monitor, &guard.Door{PID: m.guard.PID(), Lent: func(path string) (disk.Needs, bool, error) { return lent(m.Spec(), path) }}}
	// Events first, so that no change after the state was read is missed.
	events, cancel := monitor.Events()
	state, err := m.query(ctx)
	if err != nil {
		cancel()
		err = errors.Join(err, monitor.Close())
		select {
		case <-m.guard.Done():
			return &endedError{Ending{}.ExitOf(m.guard)}
		default:
			return err
		}
	}
	if m.Spec().Firmware == FirmwareUEFI {
		_, _ = Board{m}.flash(ctx) // a pause may find the guest writing to it, and is the next try
	}
	w := watcher{machine: m, events: events, tracker: Tracker{State: state, Reported: state}}
	w.tracker.Ending.Panicked = state == StatePanicked
	w.tracker.IOError = state == StateIOError
	w.tracker.Ending.DiskError = state == StateIOError
	go func() {
		defer close(m.finished)
		defer m.feed.Close()
		defer cancel()
		w.run()
	}()
	return nil
}

func token() chan struct{} {
	ch := make(chan struct{}, 1)
	ch <- struct{}{}
	return ch
}

// Spec is what the guest was started with, and what was plugged since.
func (m *Machine) Spec() Spec { return *m.spec.Load() }

// Plugged notes that the machine has another spec.
func (m *Machine) Plugged(s Spec) {
	m.spec.Store(&s)
	m.devices.mu.Lock()
	defer m.devices.mu.Unlock()
	_ = m.devices.synic.Close() // a vCPU may come or go with its pages
}

// Monitor is for the packages below this one's directory.
func (m *Machine) Monitor() Monitor { return m.monitor }

// Layout is where its files are.
func (m *Machine) Layout() Layout { return m.layout }

// Guard is the connection to its guard, for whoever keeps the guest's lease.
func (m *Machine) Guard() Guard { return m.guard }

// Events delivers what happens from now on. The channel is closed after the
// guest's end, after Close, and by cancel. A slow reader misses the oldest.
func (m *Machine) Events() (events <-chan Event, cancel func()) { return m.feed.Subscribe() }

// Done is closed when QEMU is gone.
func (m *Machine) Done() <-chan struct{} { return m.done }

// Exit is how the guest ended. Valid after Done.
func (m *Machine) Exit() Exit {
	<-m.done
	return m.exit
}

// Ended is Exit, if the guest has ended.
func (m *Machine) Ended() (exit Exit, ended bool) {
	select {
	case <-m.done:
		return m.exit, true
	default:
		return Exit{}, false
	}
}

// Close lets go of the guest and waits for its goroutine. The guest runs on. Its
// guard's connection is the caller's, who keeps the lease with it.
func (m *Machine) Close() error {
	select {
	case <-m.closeOnce:
		close(m.closing)
	default:
		<-m.finished
		return nil
	}
	<-m.finished
	return errors.Join(m.devices.close(), m.screen.close(), m.monitor.Close())
}

// Exclusive runs f while nobody else pauses, unpauses, resets or checkpoints
// the guest. It waits for its turn until ctx ends. f must not call methods of
// the guest that change its run state.
func (m *Machine) Exclusive(ctx context.Context, f func(context.Context) error) error {
	select {
	case <-m.exclusive:
	case <-ctx.Done():
		return fmt.Errorf("wait for another operation on guest %q: %w", m.Spec().Name, ctx.Err())
	case <-m.done:
		return m.gone()
	}
	defer func() { m.exclusive <- struct{}{} }()
	if m.isGone() {
		return m.gone()
	}
	err := f(ctx)
	if err != nil && m.isGone() {
		return errors.Join(m.gone(), err)
	}
	return err
}

func (m *Machine) isGone() bool {
	select {
	case <-m.guard.Done():
		return true
	default:
		return false
	}
}

func (m *Machine) gone() error { return fmt.Errorf("guest %q: %w", m.Spec().Name, ErrStopped) }

// markRequested notes that the guest's end is wanted, so that it is not taken
// for a failure.
func (m *Machine) markRequested() {
	select {
	case <-m.asked:
		close(m.requested)
	default:
	}
}

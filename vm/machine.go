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
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// Errors of guest operations. Test for them with errors.Is.
var (
	// ErrInUse means that a disk, tap or name belongs to another guest.
	ErrInUse = errors.New("in use")
	// ErrExists means that the guest's files already exist on this host.
	ErrExists = errors.New("exists already")
	// ErrNotFound means that the guest has no files on this host.
	ErrNotFound = errors.New("no such guest here")
	// ErrRunning means that the operation needs a stopped guest.
	ErrRunning = errors.New("guest is running")
	// ErrStopped means that the operation needs a running guest.
	ErrStopped = errors.New("guest is not running")
	// errLaunch means that QEMU failed to start. The wrapping error includes QEMU's message.
	errLaunch = errors.New("QEMU did not start")
	// ErrNoSpace means that the host lacks free memory or disk space.
	ErrNoSpace = errors.New("not enough free space")
)

// ErrMonitorClosed means that the monitor connection is closed, because QEMU has exited or the Machine was
// closed.
var ErrMonitorClosed = qmp.ErrClosed

const (
	// commandTimeout limits a QMP command that completes immediately unless QEMU hangs.
	commandTimeout = 10 * time.Second
	// guardTimeout is how long the guard may take to handle a request, such as killing QEMU.
	guardTimeout = 5 * time.Second
	// killTimeout is how long a killed QEMU may take to exit.
	killTimeout = 15 * time.Second
	// exitGracePeriod limits two waits: for QEMU's last events after it has exited, and for QEMU's
	// exit after its monitor connection has closed.
	exitGracePeriod = 2 * time.Second
)

// Machine is a handle to the QEMU process of a guest on this host, with the connections to its
// monitor and its guard. Its methods are safe for concurrent use. Closing a Machine does not stop
// the guest.
type Machine struct {
	platform Platform
	spec     atomic.Pointer[specs.Spec]
	layout   Layout
	log      *slog.Logger

	reportedState atomic.Value // of RunState

	monitor  Monitor     // nil until ReconnectToRunningQEMU or Start has attached
	client   *qmp.Client // the same connection; nil if a test has replaced it
	vcpus    vcpuThreads
	guard    Guard
	devices  deviceStateSaver
	screen   screenCopier
	images   discardableImages
	attached attachedReads
	views    viewServer
	filters  nicFilters

	writeThrough writeThroughState
	readTPMDisk  atomic.Pointer[func() ([]byte, error)] // set by HoldTPMResponses

	broadcaster    eventBroadcaster[Event]
	exclusive      chan struct{} // the lock of WithRunStateLock: receive to lock, send to unlock
	failureReason  atomic.Value  // the ExitReason passed to KillWithExitReason, or nil
	onlyLacksSpace atomic.Bool   // every error that has paused the guest was a lack of space or quota
	guardMayResume atomic.Bool   // the guard may still be undoing a pause that was never ended
	stopRequested  chan struct{} // holds a value while this agent wants the guest to stop
	closing        chan struct{}
	closeOnce      chan struct{} // holds one value; the Close call that receives it closes the channel named closing
	watcherDone    chan struct{} // closed when the goroutine that watches QEMU's events has returned
	done           chan struct{} // closed when QEMU has exited and exit is set
	exit           Exit

	pausedAt atomic.Pointer[time.Time] // set by WatchPauses; nil while the guest runs
}

// NewMachine returns a handle to a QEMU that is already running under its guard, such as one
// started by an earlier agent. It does not contact QEMU; ReconnectToRunningQEMU does. In between,
// the agent can start the NBD server for QEMU's mirror jobs, without which a QEMU that is flushing
// its disks would not answer.
func NewMachine(p Platform, s specs.Spec, l Layout, guardConn Guard) *Machine {
	m := &Machine{
		platform: p, layout: l, log: p.Log.With("vm", s.Name), guard: guardConn,
		exclusive: newToken(), stopRequested: make(chan struct{}, 1), writeThrough: writeThroughState{token: newToken()},
		closing: make(chan struct{}), closeOnce: newToken(), watcherDone: make(chan struct{}), done: make(chan struct{}),
	}
	m.spec.Store(&s)
	m.filters.spec = s
	return m
}

// attach takes ownership of monitor, reads the run state and starts the goroutine that watches
// QEMU's events.
func (m *Machine) attach(ctx context.Context, monitor Monitor) error {
	lookup := func(path string) (disk.ReferencedFiles, bool, error) { return externalDiskNeeds(m.Spec(), path) }
	m.monitor = jailedMonitor{monitor, &guard.JailMounter{PID: m.guard.QEMUPID(), LookupExternalDisk: lookup}}
	m.client, _ = monitor.(*qmp.Client)
	m.guardMayResume.Store(true)
	// Subscribe before reading the state, so that no change is missed.
	events, cancel := monitor.Events()
	state, err := m.queryRunState(ctx)
	if err != nil {
		cancel()
		err = errors.Join(err, monitor.Close())
		select {
		case <-m.guard.Done():
			return &exitedError{exitEvidence{}.ClassifyExitFromGuard(m.guard)}
		default:
			return err
		}
	}
	if m.Spec().Firmware == specs.FirmwareUEFI {
		// Locate the UEFI flash early, because that fails while the guest writes to it; SaveDevices retries after an error.
		_, _ = FirmwareTPMAndCDROMs{m}.flash(ctx)
	}
	m.reportedState.Store(state)
	w := watcher{machine: m, events: events, tracker: runStateTracker{State: state, Reported: state}}
	w.tracker.Evidence.Panicked = state == StatePanicked
	w.tracker.IOError = state == StateIOError
	w.tracker.Evidence.DiskError = state == StateIOError
	go func() {
		defer close(m.watcherDone)
		defer m.broadcaster.Close()
		defer cancel()
		w.run()
	}()
	return nil
}

func newToken() chan struct{} {
	ch := make(chan struct{}, 1)
	ch <- struct{}{}
	return ch
}

// Spec returns the spec that the guest was started with, including later hotplug changes.
func (m *Machine) Spec() specs.Spec { return *m.spec.Load() }

// SetSpec records the machine's spec after a change to the running guest.
func (m *Machine) SetSpec(s specs.Spec) {
	m.spec.Store(&s)
	m.vcpus.close()
	m.devices.mu.Lock()
	defer m.devices.mu.Unlock()
	_ = m.devices.synic.Close() // forget the cached addresses of the Hyper-V SynIC pages, which change when vCPUs are added or removed
}

// Monitor returns the QMP connection. It is meant only for this package and its subpackages.
func (m *Machine) Monitor() Monitor { return m.monitor }

// Layout returns the paths of the guest's files.
func (m *Machine) Layout() Layout { return m.layout }

// Guard returns the connection to the guard, through which the caller renews the guest's lease.
func (m *Machine) Guard() Guard { return m.guard }

// Events subscribes to future events. The channel is closed after QEMU exits, after Close, and by
// cancel. A slow subscriber loses the oldest events.
func (m *Machine) Events() (events <-chan Event, cancel func()) { return m.broadcaster.Subscribe() }

// Done returns a channel that is closed when QEMU has exited.
func (m *Machine) Done() <-chan struct{} { return m.done }

// Exited reports whether QEMU has exited, and if so how. It does not block.
func (m *Machine) Exited() (exit Exit, exited bool) {
	select {
	case <-m.done:
		return m.exit, true
	default:
		return Exit{}, false
	}
}

// Close stops watching QEMU's events and closes the monitor; the guest keeps running. The guard
// connection stays open, because the caller owns it and renews the lease through it.
func (m *Machine) Close() error {
	select {
	case <-m.closeOnce:
		close(m.closing)
	default:
		<-m.watcherDone
		return nil
	}
	<-m.watcherDone
	m.vcpus.close()
	return errors.Join(m.devices.close(), m.screen.close(), m.monitor.Close())
}

// WithRunStateLock runs f while it holds the run state lock, so that no other operation can pause,
// unpause, reset or checkpoint the guest. It waits for the lock until ctx ends. f must not call a
// method that takes the same lock, such as Pause or Reset.
func (m *Machine) WithRunStateLock(ctx context.Context, f func(context.Context) error) error {
	select {
	case <-m.exclusive:
	case <-ctx.Done():
		return fmt.Errorf("wait for another operation on guest %q: %w", m.Spec().Name, ctx.Err())
	case <-m.done:
		return m.stoppedError()
	}
	defer func() { m.exclusive <- struct{}{} }()
	if m.hasExited() {
		return m.stoppedError()
	}
	err := m.awaitGuardResume(ctx)
	if err == nil {
		err = f(ctx)
	}
	if err != nil && m.hasExited() {
		return errors.Join(m.stoppedError(), err)
	}
	return err
}

func (m *Machine) hasExited() bool {
	select {
	case <-m.guard.Done():
		return true
	default:
		return false
	}
}

func (m *Machine) stoppedError() error { return fmt.Errorf("guest %q: %w", m.Spec().Name, ErrStopped) }

// markStopRequested records that the coming exit is intentional, so that it is not reported as a
// failure.
func (m *Machine) markStopRequested() {
	select {
	case m.stopRequested <- struct{}{}:
	default:
	}
}

// unmarkStopRequested is for a guest that may run on, so that a later crash is reported as one.
func (m *Machine) unmarkStopRequested() {
	select {
	case <-m.stopRequested:
	default:
	}
}

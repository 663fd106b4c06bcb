package vm

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/vm/qmp"
)

// ShutdownResult reports how Machine.Shutdown stopped a guest.
type ShutdownResult string

// Values of ShutdownResult.
const (
	ShutdownByGuest        ShutdownResult = "guest"      // the guest powered off on request
	ShutdownTerminated     ShutdownResult = "terminated" // QEMU was terminated gracefully
	ShutdownKilled         ShutdownResult = "killed"     // QEMU had to be killed
	ShutdownAlreadyStopped ShutdownResult = "stopped"    // QEMU had already exited
	terminateTimeout                      = 5 * time.Second
	powerdownInterval                     = 5 * time.Second
)

// WasForced reports whether QEMU was stopped without a guest shutdown, which loses the guest's
// unwritten data.
func (e ShutdownResult) WasForced() bool { return e == ShutdownTerminated || e == ShutdownKilled }

// RunState queries QEMU for the guest's run state. It returns StateStopped if QEMU has exited.
func (m *Machine) RunState(ctx context.Context) (RunState, error) {
	if m.hasExited() {
		return StateStopped, nil
	}
	state, err := m.queryRunState(ctx)
	if err != nil {
		if m.hasExited() {
			return StateStopped, nil
		}
		return "", fmt.Errorf("ask guest %q for its state: %w", m.Spec().Name, err)
	}
	return state, nil
}

func (m *Machine) queryRunState(ctx context.Context) (RunState, error) {
	var reply struct {
		Status RunState `json:"status"`
	}
	if err := m.execute(ctx, "query-status", &reply); err != nil {
		return "", err
	}
	return reply.Status, nil
}

// UnresponsiveQEMUMessage returns the advice shown to the user when a guest's QEMU does not answer.
func UnresponsiveQEMUMessage(guestName string) string {
	return fmt.Sprintf("its QEMU does not answer; if that lasts, end it with `vmctl vm kill %s` and boot the guest with `vmctl vm start %s`",
		guestName, guestName)
}

// execute runs a QMP command that has no arguments and should complete immediately.
func (m *Machine) execute(ctx context.Context, command string, reply any) error {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	err := m.monitor.Execute(ctx, command, nil, reply)
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("%s (%w)", UnresponsiveQEMUMessage(m.Spec().Name), err)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", command, err)
	}
	return nil
}

// changeRunState runs a QMP command such as stop or cont, while no other operation can pause,
// resume or checkpoint the guest. verb names the operation in errors.
func (m *Machine) changeRunState(ctx context.Context, verb, command string) error {
	return m.WithRunStateLock(ctx, func(ctx context.Context) error {
		if err := m.execute(ctx, command, nil); err != nil {
			return fmt.Errorf("%s guest %q: %w", verb, m.Spec().Name, err)
		}
		return nil
	})
}

// Pause stops the guest's vCPUs until Unpause.
func (m *Machine) Pause(ctx context.Context) error { return m.changeRunState(ctx, "pause", "stop") }

// Unpause resumes the guest's vCPUs.
func (m *Machine) Unpause(ctx context.Context) error { return m.changeRunState(ctx, "unpause", "cont") }

// Wake ends a guest's suspend to RAM (ACPI S3). It leaves a guest in any other state alone.
func (m *Machine) Wake(ctx context.Context) error {
	return m.WithRunStateLock(ctx, func(ctx context.Context) error {
		state, err := m.RunState(ctx)
		if err != nil || state != StateSuspended {
			return err
		}

		err = m.execute(ctx, "system_wakeup", nil)
		if err != nil {
			return fmt.Errorf("wake guest %q: %w", m.Spec().Name, err)
		}
		return nil
	})
}

// Reset performs a hard reset. A panicked guest runs again afterwards.
func (m *Machine) Reset(ctx context.Context) error {
	return m.WithRunStateLock(ctx, func(ctx context.Context) error {
		err := m.execute(ctx, "system_reset", nil)
		if err == nil {
			var state RunState
			if state, err = m.queryRunState(ctx); err == nil && state != StateRunning && state != StatePaused {
				err = m.execute(ctx, "cont", nil)
			}
		}
		if err != nil {
			return fmt.Errorf("reset guest %q: %w", m.Spec().Name, err)
		}
		return nil
	})
}

// Shutdown presses the ACPI power button and waits up to timeout for the guest to power off. After
// that it terminates QEMU, gracefully if possible. It returns once QEMU has exited. If ctx ends
// first, the guest may keep running.
func (m *Machine) Shutdown(ctx context.Context, timeout time.Duration) (ShutdownResult, error) {
	if m.hasExited() {
		return ShutdownAlreadyStopped, nil
	}
	m.markStopRequested()
	if m.powerdown(ctx, timeout) {
		return ShutdownByGuest, nil
	}
	if ctx.Err() != nil {
		m.unmarkStopRequested()
		return "", fmt.Errorf("shut down guest %q: %w", m.Spec().Name, ctx.Err())
	}
	// Ask the guard to send SIGTERM to QEMU. QEMU may hang, for example on a write to the peer's
	// disk, so the guard kills it after terminateTimeout.
	if err := m.guard.Terminate(ctx, terminateTimeout); err != nil {
		m.log.Warn("the guest does not shut down; killing it", "error", err)
		return ShutdownKilled, m.Kill(ctx)
	}
	if err := m.waitForExit(ctx, terminateTimeout+killTimeout); err != nil {
		return "", fmt.Errorf("shut down guest %q: %w", m.Spec().Name, err)
	}
	if record, known := m.guard.QEMUExitRecord(); !known || record.Signal != 0 {
		return ShutdownKilled, nil
	}
	return ShutdownTerminated, nil
}

// powerdown presses the power button repeatedly and reports whether the guest shut down within
// timeout.
func (m *Machine) powerdown(ctx context.Context, timeout time.Duration) bool {
	limit := time.NewTimer(timeout)
	defer limit.Stop()
	retry := time.NewTicker(powerdownInterval)
	defer retry.Stop()
	// A hung monitor or a long checkpoint must not extend the timeout.
	pressCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for {
		if !m.pressPowerButton(pressCtx) {
			return false
		}
		select {
		case <-m.guard.Done():
			<-m.watcherDone
			record, known := m.guard.QEMUExitRecord()
			return known && record.Signal == 0
		case <-limit.C:
			return false
		case <-ctx.Done():
			return false
		case <-retry.C:
			// Press again, because a guest that was still booting has missed the previous press.
		}
	}
}

// pressPowerButton resumes or wakes the guest if necessary and presses the power button. It reports
// whether a shutdown can be expected.
func (m *Machine) pressPowerButton(ctx context.Context) bool {
	err := m.WithRunStateLock(ctx, func(ctx context.Context) error {
		state, err := m.queryRunState(ctx)
		if err != nil {
			return err
		}
		switch state {
		case StatePaused, StateSuspended:
			wake := map[RunState]string{StatePaused: "cont", StateSuspended: "system_wakeup"}[state]
			if err := m.execute(ctx, wake, nil); err != nil {
				return err
			}
		case StateShutdown: // the guest has already shut down, and QEMU stays paused until Machine.Quit
			return nil
		case StateRunning:
		default:
			return fmt.Errorf("its state is %s", state)
		}
		return m.execute(ctx, "system_powerdown", nil)
	})
	if m.hasExited() { // QEMU may exit before it replies
		return true
	}
	if err != nil && ctx.Err() == nil {
		m.log.Info("the guest does not react to a shutdown request", "error", err)
	}
	return err == nil
}

// SetPauseOnShutdown sets whether QEMU stays paused after the guest has shut down, until Quit is
// called, instead of exiting.
func (m *Machine) SetPauseOnShutdown(ctx context.Context, pause bool) error {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	return m.monitor.Execute(ctx, "set-action", map[string]any{"shutdown": map[bool]string{false: "poweroff", true: "pause"}[pause]}, nil)
}

// Quit terminates a QEMU that has stayed paused after the guest's shutdown; see SetPauseOnShutdown.
func (m *Machine) Quit(ctx context.Context) error {
	if err := m.execute(ctx, "quit", nil); !errors.Is(err, qmp.ErrClosed) { // QEMU may exit before it replies
		return err
	}
	return nil
}

// Kill kills QEMU, which the guest experiences as a power cut, and waits for it to exit.
func (m *Machine) Kill(ctx context.Context) error {
	m.markStopRequested()
	killErr := killViaGuard(ctx, m.guard)
	if err := m.waitForExit(ctx, killTimeout); err != nil {
		return errors.Join(fmt.Errorf("kill guest %q: %w", m.Spec().Name, err), killErr)
	}
	return nil
}

// KillWithExitReason kills the QEMU of a failed guest and waits for it to exit. The exit is
// reported with reason, unless the user has also requested a stop.
func (m *Machine) KillWithExitReason(ctx context.Context, reason ExitReason) error {
	m.failureReason.Store(reason)
	return m.guard.Kill(ctx)
}

// Liveness holds a guest's externally visible signs of life: whether its guest agent port is open,
// and its disk activity.
type Liveness = qmp.GuestLivenessSignals

// QueryLiveness queries QEMU for the guest's signs of life.
func (m *Machine) QueryLiveness(ctx context.Context) (Liveness, error) {
	return qmp.QueryGuestLivenessSignals(ctx, m.monitor, "qga")
}

// waitForExit waits up to timeout for QEMU to exit. It also works after Close, which stops the
// goroutine that watches QEMU's events.
func (m *Machine) waitForExit(ctx context.Context, timeout time.Duration) error {
	limit := time.NewTimer(timeout)
	defer limit.Stop()
	select {
	case <-m.guard.Done():
		<-m.watcherDone // the goroutine that watches QEMU's events is about to return
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-limit.C:
		return fmt.Errorf("QEMU still runs after %v; it may hang in the kernel", timeout)
	}
}

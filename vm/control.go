package vm

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/vm/qmp"
)

// Ended says how a guest was brought to its end.
type Ended string

// Values of Ended.
const (
	EndedByGuest  Ended = "guest"      // it shut itself down when asked
	EndedByQuit   Ended = "terminated" // it did not, QEMU was ended in order
	EndedByKill   Ended = "killed"     // QEMU had to be killed
	EndedAlready  Ended = "stopped"    // it was gone before it was asked
	quitBound           = 5 * time.Second
	powerdownEach       = 5 * time.Second
)

// ByForce says whether what the guest had not written is lost.
func (e Ended) ByForce() bool { return e == EndedByQuit || e == EndedByKill }

// RunState asks QEMU what the guest does.
func (m *Machine) RunState(ctx context.Context) (RunState, error) {
	if m.isGone() {
		return StateStopped, nil
	}
	state, err := m.query(ctx)
	if err != nil {
		if m.isGone() {
			return StateStopped, nil
		}
		return "", fmt.Errorf("ask guest %q for its state: %w", m.Spec().Name, err)
	}
	return state, nil
}

func (m *Machine) query(ctx context.Context) (RunState, error) {
	var reply struct {
		Status RunState `json:"status"`
	}
	if err := m.execute(ctx, "query-status", &reply); err != nil {
		return "", err
	}
	return reply.Status, nil
}

// Silent says what to do about a guest whose QEMU does not answer.
func Silent(name string) string {
	return fmt.Sprintf("its QEMU does not answer; if that lasts, end it with `vmctl vm kill %s` and boot the guest with `vmctl vm start %s`", name, name)
}

// execute runs a command that takes no arguments and no time.
func (m *Machine) execute(ctx context.Context, command string, reply any) error {
	ctx, cancel := context.WithTimeout(ctx, answer)
	defer cancel()
	err := m.monitor.Execute(ctx, command, nil, reply)
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("%s (%w)", Silent(m.Spec().Name), err)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", command, err)
	}
	return nil
}

// change runs a command that changes the run state.
func (m *Machine) change(ctx context.Context, what, command string) error {
	return m.Exclusive(ctx, func(ctx context.Context) error {
		if err := m.execute(ctx, command, nil); err != nil {
			return fmt.Errorf("%s guest %q: %w", what, m.Spec().Name, err)
		}
		return nil
	})
}

// Pause stops the guest's CPUs until Unpause.
func (m *Machine) Pause(ctx context.Context) error { return m.change(ctx, "pause", "stop") }

// Unpause lets the guest's CPUs run.
func (m *Machine) Unpause(ctx context.Context) error { return m.change(ctx, "unpause", "cont") }

// LacksRoom says whether the guest stands still because its host had no room for a write.
func LacksRoom(ctx context.Context, m *Machine) (bool, error) { return Full(ctx, m.monitor) }

// WriteAgain has such a guest go on, and no other: QEMU repeats what it could not write.
func WriteAgain(ctx context.Context, m *Machine) error {
	return m.Exclusive(ctx, func(ctx context.Context) error {
		lacks, err := LacksRoom(ctx, m)
		if err == nil && lacks {
			err = m.execute(ctx, "cont", nil)
		}
		return err
	})
}

// Reset is the reset button. A guest that had panicked runs again.
func (m *Machine) Reset(ctx context.Context) error {
	return m.Exclusive(ctx, func(ctx context.Context) error {
		err := m.execute(ctx, "system_reset", nil)
		if err == nil {
			var state RunState
			if state, err = m.query(ctx); err == nil && state != StateRunning && state != StatePaused {
				err = m.execute(ctx, "cont", nil)
			}
		}
		if err != nil {
			return fmt.Errorf("reset guest %q: %w", m.Spec().Name, err)
		}
		return nil
	})
}

// Shutdown presses the power button and gives the guest the bound to shut
// itself down; then QEMU is ended, in order if possible. It returns when QEMU
// is gone and says which it was. If ctx ends first the guest may run on.
func (m *Machine) Shutdown(ctx context.Context, bound time.Duration) (Ended, error) {
	if m.isGone() {
		return EndedAlready, nil
	}
	m.markRequested()
	if m.powerdown(ctx, bound) {
		return EndedByGuest, nil
	}
	if ctx.Err() != nil {
		return "", fmt.Errorf("shut down guest %q: %w", m.Spec().Name, ctx.Err())
	}
	// QEMU may itself hang, on a peer's disk for example. The guard kills it
	// then, so this is bounded too.
	if err := m.guard.Terminate(ctx, quitBound); err != nil {
		m.log.Warn("the guest does not shut down; killing it", "error", err)
		return EndedByKill, m.Kill(ctx)
	}
	if err := m.awaitGone(ctx, quitBound+killWait); err != nil {
		return "", fmt.Errorf("shut down guest %q: %w", m.Spec().Name, err)
	}
	if record, known := m.guard.Exit(); !known || record.Signal != 0 {
		return EndedByKill, nil
	}
	return EndedByQuit, nil
}

// powerdown reports whether the guest shut itself down in time.
func (m *Machine) powerdown(ctx context.Context, bound time.Duration) bool {
	limit := time.NewTimer(bound)
	defer limit.Stop()
	again := time.NewTicker(powerdownEach)
	defer again.Stop()
	// A monitor that hangs, or a long checkpoint, takes no more than the bound.
	pressing, cancel := context.WithTimeout(ctx, bound)
	defer cancel()
	for {
		if !m.press(pressing) {
			return false
		}
		select {
		case <-m.guard.Done():
			<-m.finished
			record, known := m.guard.Exit()
			return known && record.Signal == 0
		case <-limit.C:
			return false
		case <-ctx.Done():
			return false
		case <-again.C:
			// A guest that was still booting has not seen it.
		}
	}
}

// press presses the power button, if the guest is able to notice.
func (m *Machine) press(ctx context.Context) bool {
	err := m.Exclusive(ctx, func(ctx context.Context) error {
		state, err := m.query(ctx)
		if err != nil {
			return err
		}
		switch state {
		case StatePaused, StateSuspended:
			wake := map[RunState]string{StatePaused: "cont", StateSuspended: "system_wakeup"}[state]
			if err := m.execute(ctx, wake, nil); err != nil {
				return err
			}
		case StateShutdown: // QEMU waits for the agent
			return nil
		case StateRunning:
		default:
			return fmt.Errorf("its state is %s", state)
		}
		return m.execute(ctx, "system_powerdown", nil)
	})
	if m.isGone() { // the answer is lost if QEMU was faster
		return true
	}
	if err != nil && ctx.Err() == nil {
		m.log.Info("the guest does not react to a shutdown request", "error", err)
	}
	return err == nil
}

// WaitAfterShutdown tells QEMU whether to wait for Quit when the guest has shut down.
func (m *Machine) WaitAfterShutdown(ctx context.Context, wait bool) error {
	ctx, cancel := context.WithTimeout(ctx, answer)
	defer cancel()
	return m.monitor.Execute(ctx, "set-action", map[string]any{"shutdown": map[bool]string{false: "poweroff", true: "pause"}[wait]}, nil)
}

// Quit ends a QEMU that waits after the guest's shutdown.
func (m *Machine) Quit(ctx context.Context) error {
	if err := m.execute(ctx, "quit", nil); !errors.Is(err, qmp.ErrClosed) { // QEMU may exit before it answers
		return err
	}
	return nil
}

// Kill ends QEMU at once, as if the power was cut, and waits until it is gone.
func (m *Machine) Kill(ctx context.Context) error {
	m.markRequested()
	killErr := killBy(ctx, m.guard)
	if err := m.awaitGone(ctx, killWait); err != nil {
		return errors.Join(fmt.Errorf("kill guest %q: %w", m.Spec().Name, err), killErr)
	}
	return nil
}

// GiveUp kills the QEMU of a guest that has failed, and waits until it is gone. That is how the
// guest has ended then, unless its user has ended it.
func (m *Machine) GiveUp(ctx context.Context, why ExitReason) error {
	m.failed.Store(why)
	return m.guard.Kill(ctx)
}

// Signs are what a guest shows of itself: whether its agent's port is open, and its disks' use.
type Signs = qmp.Signs

// Signs looks at the guest from outside.
func (m *Machine) Signs(ctx context.Context) (Signs, error) { return qmp.Look(ctx, m.monitor, "qga") }

// awaitGone works after Close too, when nobody watches any more.
func (m *Machine) awaitGone(ctx context.Context, bound time.Duration) error {
	limit := time.NewTimer(bound)
	defer limit.Stop()
	select {
	case <-m.guard.Done():
		<-m.finished // it is quick now
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-limit.C:
		return fmt.Errorf("QEMU still runs after %v; it may hang in the kernel", bound)
	}
}

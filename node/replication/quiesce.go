package replication

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/qga"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// vssHoldLimit is a little less than the ten seconds after which VSS lets writes through again.
const vssHoldLimit = 9 * time.Second

// freezeError is a failure of a capture that one without a freeze would not have.
type freezeError struct{ error }

func (e freezeError) Unwrap() error { return e.error }

var (
	errFreezeExpired = freezeError{fmt.Errorf("the guest could not be paused within %v of its freeze, "+
		"and Windows holds writes no longer; try again when it is less busy", vssHoldLimit)}
	errChangedInFreeze = freezeError{errors.New("the guest's protection or hardware has changed while it prepared its freeze; try again")}
	errNoGuestAgent    = freezeError{errors.New("no agent in the guest answers that could freeze its file systems; install or start qemu-guest-agent there")}
	errCannotFreeze    = freezeError{errors.New("the guest agent refuses to freeze file systems; allow guest-fsfreeze-freeze and guest-fsfreeze-thaw in its settings")}
	errThawedEarly     = freezeError{errors.New("the guest's file systems did not stay frozen: VSS or another program thawed them")}
)

func (o CaptureOptions) isFreezeOrdered() bool { return o.Quiesce != nil && *o.Quiesce }

// IsFreezeDue reports whether a capture tries to freeze the guest's file systems. Its disks would otherwise lack what programs
// have saved and the guest still caches. That also holds with memory, because a clone or an attached disk does not use it.
//
// A recovery point stands for the disks after the loss of a site, as a replica does after that of a host. It is taken too
// often to hold the guest's writes each time.
func IsFreezeDue(ctx context.Context, m *state.Machine, opts CaptureOptions) bool {
	switch {
	case m == nil || opts.IsRecoveryPoint:
		return false
	case opts.Quiesce != nil:
		return *opts.Quiesce
	case m.GuestClockSyncer == nil:
		return false
	}

	runState, err := m.RunState(ctx)
	if err == nil && (runState == vm.StateStopped || runState == vm.StateShutdown) { // a paused guest still has its caches
		return false
	}

	// QEMU knows at once that an agent has opened the port. The last poll may be half a minute old.
	liveness, err := m.QueryLiveness(ctx)
	return err != nil || liveness.SerialPortOpen || m.GuestClockSyncer.GuestAgentStatus().Responding
}

// notExecutingError is the reason why a guest cannot write its caches to its disks.
type notExecutingError struct{ state vm.RunState }

func (e notExecutingError) Error() string {
	return fmt.Sprintf("the guest's state is %s, so what it has saved last may be only in the memory", e.state)
}

// refusal is for a capture without memory, which would lack that data.
func (e notExecutingError) refusal(name string) error {
	advice := "Try again when it runs"
	if e.state == vm.StatePaused {
		advice = fmt.Sprintf("Run `vmctl vm unpause %s` first", name)
	}
	return model.Errorf(model.Conflict, "capture the disks of %s without its memory: %v", name, e).
		WithHint("%s. Or take it as it is with `vmctl snapshot create %s --quiesce=false`, and clone or export that snapshot.", advice, name)
}

// checkExecuting fails for a guest whose agent cannot answer. The lock keeps the pause of a checkpoint from counting.
func checkExecuting(ctx context.Context, m *state.Machine) error {
	return m.WithRunStateLock(ctx, func(ctx context.Context) error {
		runState, err := m.RunState(ctx)
		if err == nil && runState != vm.StateRunning {
			return freezeError{notExecutingError{runState}}
		}
		return err
	})
}

// pauseWrapper is the type of checkpoint.CaptureOptions.WrapPause.
type pauseWrapper = func(ctx context.Context, pause func(context.Context) error) error

// quiesced returns options that capture the guest within whileFrozen. The caller must hold pauseMu. That is released while the
// guest freezes and thaws, which may take minutes.
func (s *SnapshotCapturer) quiesced(take checkpoint.CaptureOptions, whileFrozen pauseWrapper) checkpoint.CaptureOptions {
	protector := s.guest.State().Protector()
	hardware := s.hardwareHash()

	lockAndPause := func(ctx context.Context, pause func(context.Context) error) error {
		for !s.pauseMu.TryLock() {
			if !wait.Sleep(ctx, gatePollInterval) {
				return context.Cause(ctx)
			}
		}
		defer s.pauseMu.Unlock()

		if s.guest.State().Protector() != protector || s.hardwareHash() != hardware {
			return errChangedInFreeze
		}
		return pause(ctx)
	}

	var holdTimer *time.Timer
	captureDisks := take.CaptureDisks
	take.CaptureDisks = func(ctx context.Context) error {
		if holdTimer != nil {
			isInTime := holdTimer.Stop() // the guest is paused, so the rest may take its time
			if !isInTime {
				return errFreezeExpired
			}
		}
		return captureDisks(ctx)
	}

	take.WrapPause = func(ctx context.Context, pause func(context.Context) error) error {
		s.pauseMu.Unlock()
		defer s.pauseMu.Lock()

		return whileFrozen(ctx, func(ctx context.Context) error {
			ctx, cancel := context.WithCancelCause(ctx)
			defer cancel(nil)
			if s.guest.Spec().OS == specs.OSWindows {
				holdTimer = time.AfterFunc(vssHoldLimit, func() { cancel(errFreezeExpired) })
				defer holdTimer.Stop()
			}

			err := lockAndPause(ctx, pause)
			if errors.Is(context.Cause(ctx), errFreezeExpired) {
				return errFreezeExpired
			}
			return err
		})
	}
	return take
}

func (s *SnapshotCapturer) hardwareHash() string {
	return specs.HardwareHash(specs.HardwareOnlySpec(s.guest.Spec()))
}

// withFrozenFS returns a wrapper that runs a function while the guest agent keeps the guest's file systems frozen.
func (s *SnapshotCapturer) withFrozenFS(m *state.Machine, isOrdered bool) pauseWrapper {
	return func(ctx context.Context, pause func(context.Context) error) error {
		if m.GuestClockSyncer == nil {
			return errNoGuestAgent
		}

		ctx, cancel := untilExit(ctx, m)
		defer cancel()
		return m.GuestClockSyncer.WithExclusiveGuestAgent(ctx, func(ctx context.Context) error {
			agent, err := m.DialGuestAgent(ctx)
			if err != nil {
				return freezeError{fmt.Errorf("%w (%w)", errNoGuestAgent, err)}
			}
			defer agent.Close()

			err = s.prepareFreeze(ctx, agent, isOrdered)
			if err != nil {
				return freezeError{err}
			}
			return s.freezeAround(ctx, m, agent, pause)
		})
	}
}

// prepareFreeze fails if the guest cannot be frozen, or not without harm. Only the user's order accepts a full VSS backup.
func (s *SnapshotCapturer) prepareFreeze(ctx context.Context, agent *qga.Client, isOrdered bool) error {
	info, err := agent.Info(ctx)
	if err != nil {
		return err
	}
	if !info.CanFreeze {
		return errCannotFreeze
	}
	if !info.IsWindows && s.guest.Spec().OS != specs.OSWindows {
		return nil
	}

	err = agent.PreferCopyOnly(ctx, info)
	if err != nil && !isOrdered {
		return fmt.Errorf("a freeze could break SQL Server's own chain of backups, so install a current guest agent that may run programs, "+
			"or use --quiesce if the guest makes no such backups (%w)", err)
	}
	return nil
}

func (s *SnapshotCapturer) freezeAround(ctx context.Context, m *state.Machine, agent *qga.Client, pause func(context.Context) error) error {
	frozen, err := agent.Freeze(ctx)
	if err != nil {
		err = freezeError{err}
	} else {
		err = pause(ctx)
	}

	thawed, thawErr := s.thaw(ctx, m, agent) // even a failed freeze may have frozen something
	if err == nil && thawErr == nil && frozen > 0 && thawed == 0 {
		return errThawedEarly
	}
	return errors.Join(err, thawErr)
}

// thawTimeout is how long a capture tries to thaw the guest's file systems. If they stay frozen, or this process or host dies,
// the clock.GuestClockSyncer of whichever node runs the guest thaws them when it connects to the guest agent.
const thawTimeout = time.Minute

// thaw thaws the guest's file systems, even if ctx is canceled, and returns how many were thawed.
// It closes agent and reconnects for each retry.
func (s *SnapshotCapturer) thaw(ctx context.Context, m *state.Machine, agent *qga.Client) (thawed int, err error) {
	ctx, cancel := untilExit(context.WithoutCancel(ctx), m)
	defer cancel()
	ctx, cancel = context.WithTimeout(ctx, thawTimeout)
	defer cancel()

	for {
		if agent != nil {
			thawed, err = agent.Thaw(ctx)
			_ = agent.Close()
		}
		if err == nil {
			return thawed, nil
		}
		if !wait.Sleep(ctx, time.Second/4) {
			break
		}
		agent, _ = m.DialGuestAgent(ctx)
	}

	if errors.Is(context.Cause(ctx), errExitedDuringCapture) {
		return 0, errExitedDuringCapture
	}
	text := fmt.Sprintf("the agent in %s does not thaw its file systems, which were frozen for a snapshot; vmctl tries again: %v", s.guest.Name(), err)
	s.host.Journal.Record(events.Warning, "guest-stays-frozen", s.guest.Name(), text)
	return 0, freezeError{fmt.Errorf("thaw the guest's file systems: %w", err)}
}

// untilExit returns a context that also ends with QEMU, after which nobody answers for the guest agent.
func untilExit(ctx context.Context, m *state.Machine) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	go func() {
		select {
		case <-m.Done():
			cancel(errExitedDuringCapture)
		case <-ctx.Done():
		}
	}()
	return ctx, func() { cancel(nil) }
}

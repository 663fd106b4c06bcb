package migrate

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/vm/wait"
)

// activationPollInterval is the time between checks that the guest runs on the destination. It is
// short because it adds to the measured downtime.
const activationPollInterval = 10 * time.Millisecond

// switchOver calls transfer to hand a running guest's ownership to the destination, and then waits
// until the guest runs there. If the source still owns the guest afterwards, switchOver aborts the
// migration. resumedAt is when the guest was seen running, or zero if the destination did not
// confirm the transfer in time.
func (m *machine) switchOver(ctx context.Context, transfer func(onPhase func(Phase)) error) (resumedAt time.Time, err error) {
	ctx = context.WithoutCancel(ctx)
	runs := make(chan error, 1)
	var seenAt time.Time // when the guest was seen running; safe to read after receiving from runs
	err = transfer(func(phase Phase) {
		m.enter(phase)
		if phase == Activation { // poll the destination now, because transfer returns only after the source's QEMU has exited
			go func() {
				err := m.awaitRunning(ctx)
				seenAt = time.Now()
				runs <- err
			}()
		}
	})
	switch {
	case m.timeline.Phase() == Activation:
	case !m.hasLeft():
		return time.Time{}, m.abort(err)
	default: // ownership moved, but was not confirmed in time
		runs <- m.awaitRunning(ctx)
	}
	if err != nil {
		m.Log.Warn("the guest was migrated, but the switchover reported an error", "error", err)
	}
	if err := <-runs; errors.Is(err, errTakenBack) {
		return time.Time{}, m.abortTakenBack(ctx)
	} else if err != nil {
		return time.Time{}, err
	}
	return seenAt, nil
}

// awaitRunning waits until the destination reports that the guest runs.
func (m *machine) awaitRunning(ctx context.Context) error {
	if m.Options.Draining {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, m.StartTimeout)
	defer cancel()
	ctx, stop := m.untilTakenBack(ctx)
	defer stop()
	conn := m.Destination.Connect()
	defer conn.Close()
	for {
		remote, err := conn.Guest(ctx)
		if err == nil && remote.Owned && (remote.Running || remote.Paused && !m.resumeAfter) {
			if remote.Booted {
				return m.errorf(MemoryLost, fmt.Sprintf("`vmctl events --vm %s` has the reason.", m.Guest),
					"node %s could not resume it and has booted it from its disks, so it has lost its memory", m.To)
			}
			return nil
		}
		if m.Source.State().Removed {
			return GuestRemovedError(m.Guest)
		}
		if err == nil && remote.Owned && !remote.TakingOver && remote.StaysOff { // it has been stopped on arrival
			return nil
		}
		if wait.Sleep(ctx, activationPollInterval); errors.Is(context.Cause(ctx), errTakenBack) {
			return errTakenBack
		} else if ctx.Err() != nil {
			return m.errorf(ActivationUnconfirmed, fmt.Sprintf("See `vmctl vm show %s`.", m.Guest),
				"node %s owns it now, but has not reported it as running", m.To)
		}
	}
}

// errTakenBack means that the destination has failed after the commitment, and that the source owns the guest again.
var errTakenBack = errors.New("the source has taken the guest back")

// untilTakenBack returns a context that also ends, with errTakenBack, when the source owns the guest again. A request to a
// dead destination would otherwise wait for its timeout.
func (m *machine) untilTakenBack(ctx context.Context) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	var watcher sync.WaitGroup
	watcher.Go(func() {
		hasLeft := false // the source's state may lag behind the commitment
		if m.Source.Await(ctx, func(now SourceGuestState) bool {
			hasLeft = hasLeft || !now.Owned
			return hasLeft && now.Owned && !now.Removed
		}) == nil {
			cancel(errTakenBack)
		}
	})
	return ctx, func() { cancel(nil); watcher.Wait() }
}

// abortTakenBack rolls the migration back, once the guest runs on the source again.
func (m *machine) abortTakenBack(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), m.StartTimeout)
	defer cancel()
	_ = m.Source.Await(ctx, func(now SourceGuestState) bool { return now.Running || !now.ShouldRun || !now.Owned || now.Removed })
	return m.abort(m.destinationFailure())
}

func (m *machine) destinationFailure() error {
	return fmt.Errorf("node %s has failed at the end of the migration", m.To)
}

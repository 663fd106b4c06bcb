package migrate

import (
	"context"
	"fmt"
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
	if err := <-runs; err != nil {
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
		if wait.Sleep(ctx, activationPollInterval); ctx.Err() != nil {
			return m.errorf(ActivationUnconfirmed, fmt.Sprintf("See `vmctl vm show %s`.", m.Guest),
				"node %s owns it now, but has not reported it as running", m.To)
		}
	}
}

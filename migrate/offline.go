package migrate

import (
	"context"
	"errors"
	"sync"
	"time"

	"vmctl/vm/wait"
)

// ownerPollInterval is the time between checks that the destination has taken a stopped guest over.
const ownerPollInterval = 50 * time.Millisecond

// copyOffline copies the disk data of a stopped guest that the destination lacks. It fails if the
// guest is started, removed or taken over.
func (m *machine) copyOffline(ctx context.Context) error {
	ctx, cancel := m.withCopyTimeout(ctx, "it was not copied")
	defer cancel()
	m.enter(PreCopy)
	if m.Offline.ReuseReplica(ctx) {
		return nil
	}
	var watcher sync.WaitGroup
	defer watcher.Wait()
	ctx, interrupt := context.WithCancelCause(ctx)
	defer interrupt(nil)
	watcher.Go(func() {
		why := errors.New("it is being started")
		changed := func(now SourceGuestState) bool {
			if !now.Owned {
				why = errors.New("this node no longer owns it")
			}
			return now.Removed || !now.Owned || now.ShouldRun
		}
		if m.Source.Await(ctx, changed) == nil {
			interrupt(why)
		}
	})
	return m.Offline.CopyDisks(ctx, func(progress DiskProgress) {
		m.status.Disks = progress
		m.Observer.Progress(m.status)
	})
}

// commitOffline transfers the ownership of a stopped guest.
func (m *machine) commitOffline(ctx context.Context) error {
	m.enter(Commitment)
	if err := m.Offline.TransferStopped(ctx); err != nil && !m.hasLeft() {
		return m.abort(err)
	}
	return m.activateOffline(ctx)
}

// activateOffline waits until the destination has taken the stopped guest over.
func (m *machine) activateOffline(ctx context.Context) error {
	m.enter(Activation)
	if m.Options.Draining {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), m.StartTimeout)
	defer cancel()
	ctx, stop := m.untilTakenBack(ctx)
	defer stop()
	conn := m.Destination.Connect()
	defer conn.Close()
	defer m.takeBackIfLost(ctx)()
	for {
		remote, err := conn.Guest(ctx)
		if err == nil && remote.Owned && !remote.TakingOver {
			return nil
		}
		if m.Source.State().Removed {
			return GuestRemovedError(m.Guest)
		}
		if wait.Sleep(ctx, ownerPollInterval); errors.Is(context.Cause(ctx), errTakenBack) {
			return m.abort(m.destinationFailure()) // at once, because the guest cannot start until the migration has ended
		} else if ctx.Err() != nil {
			return m.errorf(ActivationUnconfirmed, "`vmctl status` shows how to take it back.",
				"ownership was transferred to node %s, which does not answer", m.To)
		}
	}
}

// takeBackIfLost asks for the stopped guest when the destination fails, because such a guest never fails over by itself.
func (m *machine) takeBackIfLost(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var watcher sync.WaitGroup
	watcher.Go(func() {
		for wait.Sleep(ctx, ownerPollInterval) {
			if m.Destination.IsReachable() {
				continue
			}
			if err := m.Offline.TakeBack(ctx); err != nil {
				m.Log.Info("the guest stays with its destination, which does not answer", "reason", err)
				return
			}
		}
	})
	return func() { cancel(); watcher.Wait() }
}

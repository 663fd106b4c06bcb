package migrate

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"
)

const (
	capacityTimeout  = 3 * time.Second        // for confirming the reservation with the destination
	progressInterval = 200 * time.Millisecond // between progress reports
	silenceTimeout   = 10 * time.Second       // how long the destination may be unreachable
)

// Kind is the method by which a guest is migrated.
type Kind string

// The methods of migration. A stopped guest is always migrated offline.
const (
	KindPreCopy  Kind = "pre-copy"
	KindPostCopy Kind = "post-copy"
	KindOffline  Kind = "offline"
)

// Options are the user's choices for a migration.
type Options struct {
	DryRun        bool          // only run the checks
	PostCopy      bool          // use post-copy instead of pre-copy for a running guest
	Pause         bool          // pause the guest for the whole pre-copy migration
	Timeout       time.Duration // limits the pre-copy phase; 0 for no limit
	Bandwidth     int64         // bytes per second while the guest runs; 0 for no limit
	PreCopyLimits PreCopyLimits
	// Draining is set if the migration is part of draining a node. The migration then does not wait
	// for the guest to run on the destination, because the drain waits for all guests at its end.
	Draining bool
}

// Migration describes one migration and holds its dependencies. All of them are required.
type Migration struct {
	Guest, From, To string // the names of the guest, the source and the destination
	Options         Options
	StartTimeout    time.Duration // how long the destination may take to start a guest

	Source      Source
	Reserver    CapacityReserver
	Throttler   Throttler
	PreCopy     PreCopySource
	PostCopy    PostCopySource
	Offline     OfflineSource
	Destination Destination
	Observer    Observer
	Log         *slog.Logger
	// CapacityLock serializes the capacity checks of all migrations from the source.
	CapacityLock sync.Locker
}

// machine is a migration in progress.
type machine struct {
	Migration
	timeline phaseTimeline
	status   Status

	pausedAt    time.Time // when the guest was paused, if it is paused for the whole migration
	resumeAfter bool      // the destination unpauses the guest

	// The following fields are used only by a pre-copy migration.
	replication  ReplicationStream // the guest's replication stream, kept here because the source drops it at the switchover
	bytesBefore  uint64            // bytes of memory replicated before the migration began
	standbyError string            // why the destination's standby QEMU last failed to start, or ""
}

// Run performs a migration and returns its final status, even if it fails. Errors of Reserver.Check
// and Reserver.Reserve are returned unchanged. Any other error is an *Error.
func Run(ctx context.Context, migration Migration) (Status, error) {
	m := &machine{Migration: migration}
	err := m.run(ctx)
	return m.status, err
}

func (m *machine) run(ctx context.Context) (err error) {
	m.enter(PreMigration)
	if m.status.Warnings, err = m.Reserver.Check(ctx); err != nil {
		return err
	}
	if m.Options.DryRun {
		m.finish(DryRunPassed)
		return nil
	}
	m.Throttler.SetThrottle(&ThrottleSettings{Rate: m.Options.Bandwidth})
	defer m.Throttler.SetThrottle(nil)
	if err := m.migrate(ctx); err != nil {
		m.Observer.Failed(m.status, err)
		return err
	}
	m.finish(Done)
	m.status.Disks, m.status.MemoryFractionCopied = DiskProgress{Fraction: 1}, 1
	m.Observer.Completed(m.status)
	m.status.Warnings = append(m.status.Warnings, m.Destination.AwaitDiskFiles(ctx)...)
	return nil
}

// migrate runs the phases from the reservation onwards.
func (m *machine) migrate(ctx context.Context) error {
	kind, copyGuest, commit := KindPreCopy, m.copyInRounds, m.commitPreCopy
	switch {
	case !m.Source.State().Running:
		kind, copyGuest, commit = KindOffline, m.copyOffline, m.commitOffline
		m.status.Offline = true
	case m.Options.PostCopy:
		kind, copyGuest, commit = KindPostCopy, m.copyDisks, m.commitPostCopy
	}
	m.enter(Reservation)
	if err := m.Reserver.Reserve(ctx, kind); err != nil {
		return err
	}
	if kind == KindOffline {
		defer m.Offline.AllowStart()
	}
	err := m.confirmCapacity(ctx)
	if err == nil {
		err = copyGuest(ctx)
	}
	switch {
	case err == nil:
		return commit(ctx)
	case kind == KindOffline && m.hasLeft(): // a failover has moved the stopped guest, which has no memory to lose
		return m.activateOffline(ctx)
	}
	return m.abort(err)
}

// confirmCapacity checks again, after the reservation, that the destination has room for the guest,
// because a concurrent migration may have passed the first check too. A guest that does not fit
// releases its reservation under the lock, so that the next migration can use the room.
func (m *machine) confirmCapacity(ctx context.Context) error {
	m.CapacityLock.Lock()
	defer m.CapacityLock.Unlock()
	ctx, cancel := context.WithTimeout(ctx, capacityTimeout)
	defer cancel()
	err := m.Reserver.CheckCapacity(ctx)
	if err != nil {
		if releaseErr := m.Reserver.Release(); releaseErr != nil {
			m.Log.Warn("cannot release the guest's reservation on the destination yet", "error", releaseErr)
		}
	}
	return err
}

// withCopyTimeout applies Options.Timeout to ctx. If the timeout expires, the context's cause reads
// "<problem> within <timeout>".
func (m *machine) withCopyTimeout(ctx context.Context, problem string) (context.Context, context.CancelFunc) {
	if m.Options.Timeout <= 0 {
		return ctx, func() {}
	}
	return context.WithTimeoutCause(ctx, m.Options.Timeout, fmt.Errorf("%s within %v", problem, m.Options.Timeout))
}

// checkCanContinue returns an error if the copy of a running guest cannot complete. It updates
// lastSeen, the time at which the destination was last reachable.
func (m *machine) checkCanContinue(now SourceGuestState, lastSeen *time.Time) error {
	if m.Destination.IsReachable() {
		*lastSeen = time.Now()
	}
	switch {
	case time.Since(*lastSeen) > silenceTimeout:
		return fmt.Errorf("node %s has been unreachable for %v", m.To, silenceTimeout)
	case !now.Running:
		return errors.New("it has stopped")
	case !now.Owned:
		return errors.New("this node no longer owns it")
	case now.ResyncFailure != "":
		return fmt.Errorf("it cannot be copied: %s", now.ResyncFailure)
	}
	return nil
}

// hasLeft reports whether the guest still exists but the source no longer owns it.
func (m *machine) hasLeft() bool {
	now := m.Source.State()
	return !now.Owned && !now.Removed
}

// abort rolls the migration back and returns an error that describes the guest's state.
func (m *machine) abort(cause error) error {
	if err := m.Reserver.Release(); err != nil { // if the guest is being removed, Release returns only after the removal
		m.Log.Warn("cannot restore the guest's protection level yet after the failed migration", "error", err)
	}
	if m.Source.State().Removed {
		return GuestRemovedError(m.Guest)
	}
	if errors.Is(cause, context.Canceled) {
		cause = errors.New("the migration was cancelled")
	}
	suffix, hint := m.Source.DescribeStateAfterAbort()
	return m.errorf(Aborted, hint, "it stays on node %s: %v%s", m.From, cause, suffix)
}

// enter begins a phase and reports it.
func (m *machine) enter(phase Phase) {
	if phase == PreCopy || phase == Commitment {
		m.updatePaused()
	}
	m.timeline.Enter(phase, time.Now())
	m.status.Phase, m.status.Completed = phase, m.timeline.Completed()
	m.Observer.Progress(m.status)
}

// finish ends the last phase. It sends no progress report, because Run returns the result.
func (m *machine) finish(result Phase) {
	m.timeline.End(time.Now())
	m.status.Phase, m.status.Completed = result, m.timeline.Completed()
}

// updatePaused reports whether the guest is paused now, and records whether the guest stays paused
// after the migration. The user may pause or resume the guest until the switchover.
func (m *machine) updatePaused() bool {
	now := m.Source.State()
	paused := now.Paused && now.Running
	m.resumeAfter = now.UnpauseAfterMigration
	m.status.Paused = paused && !m.resumeAfter
	if !paused {
		m.pausedAt = time.Time{}
	}
	return paused
}

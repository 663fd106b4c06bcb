package migration

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// DescribeStateAfterAbort describes a guest that an aborted migration has left stopped, frozen or about to
// freeze. It returns text to append to the error message and a hint for the user, or "" if the
// guest runs as before. Even an unprotected guest can freeze, because it needs a lease during a
// migration.
func (j *migrationJob) DescribeStateAfterAbort() (text, hint string) {
	g := j.guest
	ctx, cancel := context.WithTimeout(context.Background(), service.RequestTimeout)
	defer cancel()
	_ = g.WaitForExitHandling(ctx)
	now, name := g.State(), g.Name()
	hint = fmt.Sprintf("%s continues by itself as soon as node %s or the witness answers. See `vmctl ha why %[1]s`.", name, j.status.To)
	switch left := float64(now.LeaseDeadline()-g.Boot.NowNS()) / 1e9; {
	case !now.IsRunning() && now.ShouldRun() && now.FailureReason() != "":
		return "; " + now.FailureReason(), ""
	case !now.IsRunning():
		return "", ""
	case g.IsFrozen(ctx):
		return "; it is frozen there, because " + g.WhyFrozen(), hint
	case now.LeaseDeadline() != guard.NoLeaseDeadline && j.isIsolated(ctx):
		return fmt.Sprintf("; neither node %s nor the witness answers, so it will be frozen there in %.1f s, when its lease ends",
			j.status.To, max(left, 0)), hint
	}
	return "", ""
}

// isIsolated reports whether this node can reach neither the destination nor the third vote.
func (j *migrationJob) isIsolated(ctx context.Context) (isolated bool) {
	now, err := j.core.GuestStatus(ctx, j.guest.ID)
	return err == nil && !lease.IsVoterReachable(now, now.PeerLastSeen) && !lease.IsVoterReachable(now, now.WitnessLastSeen)
}

// State implements migrate.Source.
func (j *migrationJob) State() migrate.SourceGuestState { return migrationState(j.guest.State()) }

// Await implements migrate.Source.
func (j *migrationJob) Await(ctx context.Context, test func(migrate.SourceGuestState) bool) error {
	return j.guest.Await(ctx, func(s *state.State) bool { return test(migrationState(*s)) })
}

// migrationState converts a guest's state to the form that package migrate uses. It may run under
// the guest's lock, so it takes no locks.
func migrationState(now state.State) migrate.SourceGuestState {
	compat := now.QEMUCompatCheckResult()
	s := migrate.SourceGuestState{
		Owned: now.IsOwner(), Removed: now.Removed(), Running: now.IsRunning(), ShouldRun: now.ShouldRun(),
		Paused:                now.Record().Paused != nil && *now.Record().Paused,
		UnpauseAfterMigration: now.Record().Migration != nil && now.Record().Migration.UnpauseAfter,
		InSync:                now.ReplicationPhase() == state.Synced, ResyncFailure: now.ResyncFailure(),
		Compat: migrate.QEMUCompatCheckResult{Passed: compat.State == api.TrialLoads, Refused: compat.State == api.TrialRefused},
	}
	if s.Compat.Refused || compat.Reason != "" {
		s.Compat.Problem = compat.Why()
	}
	if now.Protector() != nil {
		s.Replication = guestReplication{now}
	}
	return s
}

// guestReplication implements migrate.ReplicationStream from the state of a guest. The guest must be
// replicating, so that the state's Protector is not nil.
type guestReplication struct{ now state.State }

func (r guestReplication) DiskProgress() migrate.DiskProgress {
	view := replication.ReplicaStatus(r.now, true)
	return migrate.DiskProgress{Fraction: view.Progress, RemainingSeconds: view.RemainingSeconds}
}

func (r guestReplication) MemoryProgress() migrate.MemoryProgress {
	p := r.now.Protector().SendProgress()
	return migrate.MemoryProgress{Pages: p.Pages, TotalPages: p.TotalPages, Bytes: p.Bytes}
}

func (r guestReplication) Watch() (migrate.PreCopyRound, uint64, <-chan struct{}) {
	last, next := r.now.Protector().WatchCheckpoints()
	return migrate.PreCopyRound{
		Bytes: last.PageBytes, DirtyingPeriod: last.SincePrevious, TransferDuration: last.SendTime,
		BandwidthLimitWait: last.RateLimitWait, Pause: last.Pause - last.SlowdownTime, Rate: last.Rate,
	}, last.Sequence, next
}

func (r guestReplication) LastPause() time.Time { return r.now.Protector().LastCheckpoint().Time }

func (r guestReplication) RoundAbandonedSince(since time.Time) (why string, overrun bool) {
	if !r.now.Protector().FailedToConvergeSince(since) {
		return "", false
	}
	return r.now.Protector().SlowCheckpointReason(), true
}

// SetThrottle implements migrate.Throttler.
func (j *migrationJob) SetThrottle(pace *migrate.ThrottleSettings) {
	j.guest.SetMigrationThrottle((*checkpoint.MigrationThrottle)(pace))
}

// UpdateThrottle implements migrate.Throttler.
func (j *migrationJob) UpdateThrottle(change func(*migrate.ThrottleSettings)) {
	j.guest.Primary.Pacer.UpdateThrottle(func(p *checkpoint.MigrationThrottle) { change((*migrate.ThrottleSettings)(p)) })
}

// Pause pauses the guest for the whole migration and returns the time of the pause. Whichever node
// owns the guest afterwards unpauses it.
func (j *migrationJob) Pause(ctx context.Context) (pausedAt time.Time, err error) {
	err = j.op.Step(ctx, func() (err error) {
		pausedAt, err = j.pauseIfRunning(ctx)
		return err
	})
	return pausedAt, err
}

func (j *migrationJob) pauseIfRunning(ctx context.Context) (time.Time, error) {
	g := j.guest
	m := g.State().Machine()
	if m == nil {
		return time.Time{}, errors.New("it has stopped")
	}
	if runState, err := guest.EffectiveRunState(ctx, m); err != nil || runState != vm.StateRunning {
		return time.Time{}, err
	}
	if err := g.UpdateRecord(func(r *records.Guest) { move := *r.Migration; move.UnpauseAfter = true; r.Migration = &move }); err != nil {
		return time.Time{}, err
	}
	pausedAt := time.Now()
	_, err := j.power.SetPaused(ctx, g, true)
	return pausedAt, err
}

// SwitchOver sends the last pre-copy round and makes the destination the guest's owner.
func (j *migrationJob) SwitchOver(ctx context.Context, onPhase func(migrate.Phase)) error {
	return j.guest.Switchover.SwitchOverWithProgress(ctx, onPhase)
}

// SwitchOverPostCopy makes the destination the guest's owner without sending the guest's memory
// first.
func (j *migrationJob) SwitchOverPostCopy(ctx context.Context, onPhase func(migrate.Phase)) error {
	return j.guest.Switchover.SwitchOverPostCopy(ctx, onPhase)
}

// ServedBytes returns how much memory this node has served in all post-copy migrations of the
// guest.
func (j *migrationJob) ServedBytes() int64 { return j.guest.Secondary.PostCopyEndpoint().ServedBytes() }

// IsServing reports whether this node still holds guest memory for the destination to fetch.
func (j *migrationJob) IsServing() bool {
	return j.guest.Secondary.PostCopyEndpoint().IsServingMemory()
}

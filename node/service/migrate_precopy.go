package service

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/state"
	"vmctl/snapshot/checkpoint"
	"vmctl/vm"
)

const (
	// roundInterval is the time between pre-copy rounds, unless a round takes longer.
	roundInterval = 100 * time.Millisecond
	// roundPollInterval is how often the guest's state is checked between rounds.
	roundPollInterval = 20 * time.Millisecond
	// compatCheckTimeout is how long a fully copied guest waits for a compatibility check on the
	// destination that keeps failing for reasons other than the guest's state.
	compatCheckTimeout = time.Minute
)

// checkCanContinue returns an error if the copy cannot complete. peerSeen is when the destination
// was last reachable.
func (j *migrationJob) checkCanContinue(now state.State, peerSeen time.Time) error {
	switch {
	case time.Since(peerSeen) > peerSilenceTimeout:
		return fmt.Errorf("node %s has been unreachable for %v", j.status.To, peerSilenceTimeout)
	case !now.IsRunning():
		return errors.New("it has stopped")
	case !now.IsOwner():
		return errors.New("this node no longer owns it")
	case now.ResyncFailure != "":
		return fmt.Errorf("it cannot be copied: %s", now.ResyncFailure)
	}
	return nil
}

// preCopy copies the running guest to the destination in rounds, until the remainder is small
// enough for stop-and-copy.
func (j *migrationJob) preCopy(ctx context.Context, options api.MigrationOptions) error {
	if options.TimeoutSeconds > 0 {
		timeout := time.Duration(options.TimeoutSeconds * float64(time.Second))
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, timeout, fmt.Errorf("it was not copied within %v", timeout))
		defer cancel()
	}
	if protector := j.guest.State().Protector; protector != nil {
		j.bytesBefore = protector.Progress().Bytes
	}
	j.enterPhase(migrate.PreCopy)
	if options.Mode == api.MoveStopped {
		if err := j.pauseForMigration(ctx); err != nil {
			return err
		}
	}
	rule := migrate.NewConvergence(migrate.Goal{
		Downtime: secondsToDuration(options.DowntimeSeconds), MaxDowntime: secondsToDuration(options.MaxDowntimeSeconds), Slowdown: options.MaxSlowdown,
	})
	j.guest.Primary.Pacer.Change(func(p *checkpoint.MigrationPace) { p.MaxSlowdown = options.MaxSlowdown })
	began := time.Now()
	peerSeen, lastReport, round := time.Now(), time.Now(), uint64(0)
	var synced time.Time
	for {
		now := j.guest.State()
		if j.Commands.Core.IsPeerReachable() {
			peerSeen = time.Now()
		}
		if err := j.checkCanContinue(now, peerSeen); err != nil {
			return err
		}
		if compat := now.CompatCheck; compat.State == api.TrialRefused || compat.Reason != "" && !synced.IsZero() && time.Since(synced) > compatCheckTimeout {
			return errors.New(compat.Why())
		}
		if why := j.standbyFailure(); why != "" && !synced.IsZero() && time.Since(synced) > standbyRetryTimeout {
			return fmt.Errorf("its QEMU on node %s %s", j.status.To, strings.TrimPrefix(why, "it "))
		}
		var next <-chan struct{} // closed when the next round completes
		if now.Protector != nil {
			j.protector = now.Protector
			if now.Protector.FailedToConvergeSince(began) { // no round completes, so convergence cannot decide
				return fmt.Errorf("pre-copy does not converge (%s); raise --max-slowdown, or use --mode stop", now.Protector.Strain())
			}
			var last checkpoint.Report
			last, next = now.Protector.Watch()
			if now.Phase == state.Synced && synced.IsZero() {
				synced = time.Now()
			}
			if now.Phase == state.Synced && now.CompatCheck.State == api.TrialLoads && last.Sequence != round && last.Sequence != 0 && j.isStandbyWaitOver(synced) {
				round = last.Sequence
				j.status.Rounds++
				if j.updatePaused() { // a paused guest dirties no more pages
					return nil
				}
				if done, err := j.applyRound(rule, last); done || err != nil {
					return err
				}
			}
		}
		if time.Since(lastReport) >= migrationProgressInterval {
			lastReport = time.Now()
			j.reportCopyProgress(now)
		}
		select {
		case <-next:
		case <-time.After(roundPollInterval):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// updatePaused reports whether the guest is paused now, and records whether it stays paused
// afterwards. The user may change both until the switchover.
func (j *migrationJob) updatePaused() bool {
	paused, migration := IsPaused(j.guest) && j.guest.IsRunning(), j.guest.State().Record.Move
	j.resumeAfter = migration != nil && migration.Still
	j.status.Paused = paused && !j.resumeAfter
	if !paused {
		j.pausedAt = time.Time{}
	}
	return paused
}

// standbyTimeout is how long a fully copied guest waits for the standby QEMU. Without a standby,
// the downtime includes starting QEMU.
const standbyTimeout = 5 * time.Second

// isStandbyWaitOver reports whether to stop waiting for the standby: it is ready, the guest cannot
// have one, or it has not failed and standbyTimeout has passed since synced.
func (j *migrationJob) isStandbyWaitOver(synced time.Time) bool {
	peerInfo, _ := j.Commands.Exchange.PeerInfo()
	return peerInfo.Standbys[j.guest.ID].State == api.StandbyReady || j.guest.Spec().NoStandbyReason() != "" || time.Since(synced) > standbyTimeout && j.standbyFailure() == ""
}

// standbyRetryTimeout is long enough for the destination to retry starting a failed standby.
const standbyRetryTimeout = 35 * time.Second

// standbyFailure returns why the guest's standby does not start, or "". The QEMU that takes over
// the guest would fail in the same way, when it is too late to keep the guest here.
func (j *migrationJob) standbyFailure() string {
	peerInfo, _ := j.Commands.Exchange.PeerInfo()
	switch standby := peerInfo.Standbys[j.guest.ID]; {
	case standby.State == api.StandbyReady, j.guest.Spec().NoStandbyReason() != "":
		j.standbyError = ""
	case strings.HasPrefix(standby.Reason, records.StandbyFailed): // remembered during the next attempt
		j.standbyError = standby.Reason
	}
	return j.standbyError
}

// applyRound passes a completed round to the convergence rule and acts on the verdict. It reports
// whether the switchover can begin.
func (j *migrationJob) applyRound(rule *migrate.Convergence, last checkpoint.Report) (done bool, err error) {
	slowdown, allowed := rule.Slowdown(), rule.AllowedDowntime()
	verdict := rule.Next(migrate.Round{Bytes: last.PageBytes, Span: last.SincePrevious, Sent: last.SendTime, Waited: last.RateLimitWait, Pause: last.Pause - last.SlowdownTime, Rate: last.Rate})
	j.status.WrittenPerSecond, j.status.LinkPerSecond = rule.DirtyRate(), rule.LinkRate()
	j.status.ExpectedDowntimeSeconds, j.status.Slowdown = rule.ExpectedDowntime().Seconds(), rule.Slowdown()
	switch {
	case verdict == migrate.GiveUp:
		return false, rule.Failure()
	case rule.Slowdown() != slowdown:
		j.warn(fmt.Sprintf("%s dirties memory faster than it can be copied: throttling it by %.0f %%", j.status.VM, 100*rule.Slowdown()))
		j.guest.Primary.Pacer.Change(func(p *checkpoint.MigrationPace) { p.Slowdown = rule.Slowdown() })
	case rule.AllowedDowntime() != allowed && !rule.IsDirtyRateBound():
		j.warn(fmt.Sprintf("the hosts and the link add a fixed overhead of %v to every round: the allowed downtime of %s is now %v",
			rule.Overhead().Round(10*time.Millisecond), j.status.VM, rule.AllowedDowntime().Round(10*time.Millisecond)))
	case rule.AllowedDowntime() != allowed:
		j.warn(fmt.Sprintf("%s dirties memory faster than it can be copied: the allowed downtime is now %v", j.status.VM, rule.AllowedDowntime()))
	}
	return verdict == migrate.SwitchOver, nil
}

func (j *migrationJob) warn(text string) {
	j.status.Warnings = append(j.status.Warnings, text)
	j.guest.Log.Info(text)
	j.progress(j.status)
}

// reportCopyProgress reports the progress of the disk copy and of the memory copy that follows it.
func (j *migrationJob) reportCopyProgress(now state.State) {
	view := replication.ReplicaStatus(now, true)
	j.status.Progress, j.status.RemainingSeconds = view.Progress, view.RemainingSeconds
	if now.Phase == state.Synced {
		j.status.Progress, j.status.RemainingSeconds = 1, 0
	}
	if now.Protector != nil {
		memory := now.Protector.Progress()
		j.countSent()
		j.status.MemoryProgress = 0
		if memory.TotalPages > 0 {
			j.status.MemoryProgress = float64(memory.Pages) / float64(memory.TotalPages)
		}
		if now.Phase == state.Synced {
			j.status.MemoryProgress = 1
		}
	}
	j.progress(j.status)
}

// countSent records how many bytes of memory this migration has sent.
func (j *migrationJob) countSent() {
	if j.protector != nil {
		sent := j.protector.Progress().Bytes
		j.status.SentBytes = int64(sent - min(j.bytesBefore, sent))
	}
}

func (j *migrationJob) setPace(pace *checkpoint.MigrationPace) {
	j.guest.Update(func(s *state.State) { s.Pace = pace })
}

func secondsToDuration(s float64) time.Duration { return time.Duration(s * float64(time.Second)) }

// pauseForMigration pauses a running guest for the whole migration. The node that finalizes the
// migration unpauses it.
func (j *migrationJob) pauseForMigration(ctx context.Context) error {
	g := j.guest
	g.OpLock.Lock()
	defer g.OpLock.Unlock()
	m := g.State().Machine
	if m == nil {
		return errors.New("it has stopped")
	}
	if runState, err := effectiveRunState(ctx, m); err != nil || runState != vm.StateRunning {
		return err
	}
	if err := g.UpdateRecord(func(r *records.Guest) { move := *r.Move; move.Still = true; r.Move = &move }); err != nil {
		return err
	}
	j.pausedAt, j.resumeAfter = time.Now(), true
	_, err := j.Commands.setPaused(ctx, g, true)
	return err
}

package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/snapshot/repository"
	"vmctl/vm/localtime"
)

// alarmNotLocked is raised while a target's object lock does not protect its backups as the user has asked.
const alarmNotLocked = "backup-not-locked"

const (
	lockPollInterval = time.Minute
	// inspectionInterval is how often one of the nodes locks what others have written, and looks for damage.
	inspectionInterval = time.Hour
	// inspectionStagger is how much longer each further node waits, so that it steps in only for one that fails.
	inspectionStagger = 5 * time.Minute
)

// lockAttempt is this node's last attempt to keep a target locked.
type lockAttempt struct {
	isRequested bool      // the user has added the target since
	began       time.Time // of the last inspection
	failure     error
	// inspected is BackupLockStatus.Inspected at the failure. A later inspection on any node ends the failure.
	inspected time.Time
	// notFreed is why the last inspection has freed no space. A later expiry on any node ends it, and a backup does not.
	notFreed error
}

// lockAttempts holds a lockAttempt for each target name.
type lockAttempts struct {
	mu       sync.Mutex
	byTarget map[string]lockAttempt
}

// update changes a target's attempt, unless change is nil, and returns it.
func (l *lockAttempts) update(target string, change func(*lockAttempt)) lockAttempt {
	l.mu.Lock()
	defer l.mu.Unlock()
	attempt := l.byTarget[target]
	if change == nil {
		return attempt
	}

	change(&attempt)
	if l.byTarget == nil {
		l.byTarget = map[string]lockAttempt{}
	}
	l.byTarget[target] = attempt
	return attempt
}

func (l *lockAttempts) get(target string) lockAttempt { return l.update(target, nil) }

// checkLockWorks refuses a target whose bucket would not enforce its lock.
func (ts *Targets) checkLockWorks(ctx context.Context, p records.BackupTarget, dryRun bool) error {
	bucket, err := ts.repos.lockedBucket(p)
	if err != nil {
		return err
	}

	err = bucket.CheckEnabled(ctx)
	if err != nil || dryRun {
		return err
	}
	return bucket.CheckEnforced(ctx)
}

// requestInspection has this node lock a target's older backups soon, and tells the other nodes to leave that to it.
func (ts *Targets) requestInspection(p records.BackupTarget) error {
	ts.lockAttempts.update(p.Name, func(a *lockAttempt) { *a = lockAttempt{isRequested: true} })
	return ts.catalog.updateLockStatus(p, func(s *records.BackupLockStatus) { s.Node, s.Inspected = ts.Node, time.Now() })
}

// renewLocks locks all files of a target. It costs a request only for those that are new, or whose locks are due.
func (ts *Targets) renewLocks(ctx context.Context, p records.BackupTarget, last records.BackupLockStatus, keepsHidden bool) (repository.LockState, error) {
	bucket, err := ts.repos.lockedBucket(p)
	if err != nil {
		return repository.LockState{}, err
	}

	state, err := bucket.Renew(ctx, repository.LockState{Until: last.Until, Listed: last.Listed, KeepsHidden: last.KeepsHidden}, keepsHidden)
	if err != nil {
		return state, err
	}
	return state, ts.catalog.updateLockStatus(p, func(s *records.BackupLockStatus) {
		s.Until, s.Listed, s.KeepsHidden = state.Until, state.Listed, state.KeepsHidden
	})
}

// lockAfterBackup locks what a new backup reuses, and what a node of release 0.5.0 has uploaded for it.
func (ts *Targets) lockAfterBackup(ctx context.Context, p records.BackupTarget) {
	if p.Lock == 0 {
		return
	}

	status, err := ts.catalog.lockStatus(p)
	if err == nil {
		_, err = ts.renewLocks(ctx, p, status, status.KeepsHidden)
	}
	ts.lockAttempts.update(p.Name, func(a *lockAttempt) { a.failure, a.inspected = err, status.Inspected })
}

// lockWarnings tells the user of a backup that lockAfterBackup has failed.
func (ts *Targets) lockWarnings(p records.BackupTarget) []string {
	failure := ts.lockAttempts.get(p.Name).failure
	if p.Lock == 0 || failure == nil {
		return nil
	}
	return []string{fmt.Sprintf("the backup may not be locked in target %s: %s", p.Name, oneLine(failure))}
}

// inspectLocks renews a target's locks, and frees the space of the ended ones if frees is set. While files are missing or
// forged, an intruder may be at work, so every version stays locked and nothing is freed.
func (m *Maintainer) inspectLocks(ctx context.Context, p records.BackupTarget, frees bool) (expiry repository.ExpiryResult, _ error) {
	status, err := m.catalog.lockStatus(p)
	if err != nil {
		return expiry, err
	}

	// Any failure counts, because a deleted header looks like an outage. In a real outage the renewal fails too.
	damage := m.requireComplete(ctx, p, false, false)
	if damage != nil {
		damage = m.requireComplete(ctx, p, false, false) // a passing failure must not extend the locks of all pruned data
	}
	state, err := m.targets.renewLocks(ctx, p, status, damage != nil)
	if err != nil {
		return expiry, err
	}
	if damage == nil && state.Overwritten > 0 {
		damage = fmt.Errorf("%d of its files were overwritten", state.Overwritten)
	}

	err = m.catalog.updateLockStatus(p, func(s *records.BackupLockStatus) {
		s.Node, s.Inspected, s.Damage = m.Node, time.Now(), ""
		if damage != nil {
			s.Damage = oneLine(damage)
		}
	})
	if err != nil || damage != nil || !frees {
		return expiry, err
	}
	return m.expireLocks(ctx, p)
}

func (m *Maintainer) expireLocks(ctx context.Context, p records.BackupTarget) (repository.ExpiryResult, error) {
	bucket, err := m.repos.lockedBucket(p)
	if err != nil {
		return repository.ExpiryResult{}, err
	}

	expiry, err := bucket.Expire(ctx)
	if err != nil {
		return expiry, err
	}
	return expiry, m.catalog.updateLockStatus(p, func(s *records.BackupLockStatus) { s.Expired = time.Now() })
}

// isInspectionDue decides for the node with that rank among all nodes. A time in the future stems from a wrong clock.
func isInspectionDue(status records.BackupLockStatus, attempt lockAttempt, rank int, now time.Time) bool {
	patience := inspectionInterval + time.Duration(rank)*inspectionStagger
	isStale := now.Sub(status.Inspected).Abs() >= patience
	return attempt.isRequested || (isStale && now.Sub(attempt.began).Abs() >= inspectionInterval)
}

// lockProblem says why a node raises the alarm for a target, or returns "". An outage is no problem while the locks last.
func lockProblem(p records.BackupTarget, status records.BackupLockStatus, attempt lockAttempt, node string, now time.Time) string {
	hasFailed := attempt.failure != nil && attempt.inspected.Equal(status.Inspected)
	isShort := status.Until.Before(now.Add(p.Lock))
	switch {
	case hasFailed && status.Until.IsZero():
		return "its backups cannot be locked: " + oneLine(attempt.failure)
	case hasFailed && (isShort || !errors.Is(attempt.failure, repository.ErrUnreachable)):
		return fmt.Sprintf("its locks end on %s, and cannot be set or renewed: %s", localtime.Format(status.Until), oneLine(attempt.failure))
	case status.Damage != "" && status.Node == node:
		return "its earlier contents are kept locked, because it is damaged: " + status.Damage
	case attempt.notFreed != nil && status.Expired.Before(attempt.began):
		return oneLine(attempt.notFreed)
	}
	return ""
}

// watchLocks runs apart from the targets' workers, because a copy can take days.
func (rn *Runner) watchLocks(ctx context.Context) {
	task.Every(ctx, lockPollInterval, func() {
		if !rn.Peers.IsTrusted() {
			return
		}
		err := rn.keepLocked(ctx, time.Now())
		if err != nil && ctx.Err() == nil {
			rn.Log.Warn("cannot keep the backups locked", "error", err)
		}
	})
}

// keepLocked inspects the targets that are due, and updates the alarm.
func (rn *Runner) keepLocked(ctx context.Context, now time.Time) error {
	targets, err := rn.catalog.targets()
	if err != nil {
		return err
	}

	problems := map[string]string{}
	for _, p := range targets {
		if p.Lock == 0 {
			continue
		}
		problem, err := rn.inspectIfDue(ctx, p, now)
		if err != nil {
			return err
		}
		if problem != "" {
			problems[p.Name] = problem
		}
	}
	rn.Alarms.RaiseOrClear(alarmNotLocked, "", len(problems) > 0, "backups are at risk in "+targetReasonsText(targets, problems))
	return nil
}

func (rn *Runner) inspectIfDue(ctx context.Context, p records.BackupTarget, now time.Time) (problem string, _ error) {
	status, err := rn.catalog.lockStatus(p)
	if err != nil {
		return "", err
	}

	attempts := &rn.targets.lockAttempts
	rank := slices.Index(slices.Sorted(slices.Values(rn.Peers.AllNodes())), rn.Node)
	if isInspectionDue(status, attempts.get(p.Name), max(rank, 0), now) {
		attempts.update(p.Name, func(a *lockAttempt) { a.isRequested, a.began = false, now })
		_, failure := rn.maintainer.inspectLocks(ctx, p, now.Sub(status.Expired).Abs() >= pruneInterval)
		status, err = rn.catalog.lockStatus(p)
		attempts.update(p.Name, func(a *lockAttempt) {
			a.failure, a.inspected, a.notFreed = failure, status.Inspected, nil
			if errors.Is(failure, repository.ErrNotFreed) { // the locks were renewed
				a.failure, a.notFreed = nil, failure
			}
		})
	}
	return lockProblem(p, status, attempts.get(p.Name), rn.Node, now), cmp.Or(err, ctx.Err())
}

// addLockStatus completes the view of a target.
func (ts *Targets) addLockStatus(view *api.BackupTarget, p records.BackupTarget) {
	view.LockSeconds = p.Lock.Seconds()
	status, err := ts.catalog.lockStatus(p)
	if err == nil && p.Lock > 0 && !status.Until.IsZero() {
		view.LockedUntil = &api.Time{Time: status.Until}
	}
}

// addedText returns the event's message. It states the lock, because an intruder would remove that first.
func addedText(before, p records.BackupTarget) string {
	text := fmt.Sprintf("added backup target %s at %s", p.Name, p.URL)
	switch {
	case p.Lock > 0:
		return fmt.Sprintf("%s, with a lock of %g days", text, p.Lock.Hours()/24)
	case before.Lock > 0:
		return text + ", and ended the renewal of its locks"
	}
	return text
}

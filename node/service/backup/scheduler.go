package backup

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm"
)

const (
	// schedulerInterval is how often the scheduler checks for due backups and pending copies.
	schedulerInterval = 10 * time.Second
	// maxRetryDelay caps the exponential backoff between attempts.
	maxRetryDelay = 5 * time.Minute
)

// isRunning reports whether Run has started and the agent is not shutting down.
func (rn *Runner) isRunning() bool {
	agentCtx := rn.agentCtx.Load()
	return agentCtx != nil && (*agentCtx).Err() == nil
}

// Run takes scheduled backups and retries pending copies until ctx is cancelled. Each target is handled by its own
// goroutine, so a slow target does not delay the others.
func (rn *Runner) Run(ctx context.Context) {
	rn.agentCtx.Store(&ctx)
	var jobs sync.WaitGroup
	defer waitForShutdown(&jobs)
	jobs.Go(func() { rn.watchLeftovers(ctx) })
	jobs.Go(func() { rn.watchLocks(ctx) })

	workers := map[string]*targetWorker{}
	task.Every(ctx, schedulerInterval, func() {
		if !rn.Peers.IsTrusted() {
			return
		}
		targets, err := rn.catalog.targets()
		if err != nil {
			rn.Log.Warn("cannot read the list of backup targets", "error", err)
			return
		}
		for _, p := range targets {
			w := workers[p.Name]
			if w == nil {
				w = &targetWorker{Runner: rn, retries: map[string]retryState{}}
				workers[p.Name] = w
			}
			if !w.busy.CompareAndSwap(false, true) {
				continue
			}
			jobs.Go(func() {
				defer w.busy.Store(false)
				if err := w.runOnce(ctx, p, time.Now()); err != nil && ctx.Err() == nil {
					rn.Log.Warn("cannot run the scheduled work of a backup target", "target", p.Name, "error", err)
				}
			})
		}
		if err := rn.updateAlarms(time.Now()); err != nil {
			rn.Log.Warn("cannot update the backup alarms", "error", err)
		}
	})
}

// shutdownTimeout is how long a stopping agent waits for backup jobs. It is short because guests
// are paused when the agent is down for longer than their leases.
const shutdownTimeout = 300 * time.Millisecond

// waitForShutdown waits up to shutdownTimeout for cancelled jobs. A job that is blocked on an
// unresponsive target is abandoned; process exit can interrupt it without harming the repository.
func waitForShutdown(jobs *sync.WaitGroup) {
	done := make(chan struct{})
	go func() { defer close(done); jobs.Wait() }()
	select {
	case <-done:
	case <-time.After(shutdownTimeout):
	}
}

// targetWorker runs the scheduled work of one backup target.
type targetWorker struct {
	*Runner
	busy    atomic.Bool
	retries map[string]retryState // key: a guest's UUID for taking its snapshot, copyRetryKey for copying it, "" for reaching the target
	space   spaceCheck
	marks   map[string]writtenMark // by the guest's UUID
}

// retryState is the backoff state of a failing operation.
type retryState struct {
	next  time.Time
	delay time.Duration
}

func (w *targetWorker) isBackingOff(key string, now time.Time) bool {
	return now.Before(w.retries[key].next)
}

// recordAttempt resets the backoff after a success and doubles it after a failure.
func (w *targetWorker) recordAttempt(key string, err error) {
	if err == nil {
		delete(w.retries, key)
		return
	}
	t := w.retries[key]
	t.delay = min(max(2*t.delay, schedulerInterval), maxRetryDelay)
	t.next = time.Now().Add(t.delay)
	w.retries[key] = t
}

// runOnce snapshots this node's guests whose backups are due, even if the target is unreachable. It
// then copies the pending snapshots to the target.
func (w *targetWorker) runOnce(ctx context.Context, target records.BackupTarget, now time.Time) error {
	defer w.checkFreeSpace(ctx, target, now)
	plans, err := w.catalog.plans(target.Name)
	if err != nil {
		return err
	}
	for _, g := range w.Guests.List() {
		r, err := w.catalog.guestStatus(g.ID, target.Name)
		if err != nil {
			return err
		}
		plan := effectivePlan(plans, g)
		doubts, err := w.catalog.replicaDoubts(g.ID)
		if err != nil {
			return err
		}
		since, dueNow := isDue(plan, r, now)
		if plan != nil && plan.Schedule != "" && needsReplacement(g, r, doubts, now) {
			since, dueNow = doubts[len(doubts)-1].Until, true
		}
		if !dueNow || w.isBackingOff(g.ID, now) || ctx.Err() != nil {
			continue
		}
		err = w.startScheduledBackup(ctx, target.Name, *plan, g, since)
		if w.recordAttempt(g.ID, err); err != nil && ctx.Err() == nil {
			w.Log.Warn("cannot snapshot a guest for its backup; will retry", "vm", g.Name(), "target", target.Name, "error", err)
		}
	}
	w.markReplicated(ctx, target, now)
	return w.copyAllPending(ctx, target, now)
}

// copyRetryKey returns the backoff key for copying a guest's pending snapshot.
func copyRetryKey(r records.BackupStatus) string { return "copy " + r.VM }

// copyAllPending copies all pending snapshots to the target. Guests whose copies failed most
// recently go last, so that they do not delay the others.
func (w *targetWorker) copyAllPending(ctx context.Context, target records.BackupTarget, now time.Time) error {
	if w.isBackingOff("", now) {
		return nil
	}
	rows, err := w.catalog.guestStatuses("")
	if err != nil {
		return err
	}
	slices.SortStableFunc(rows, func(x, y records.BackupStatus) int {
		return w.retries[copyRetryKey(x)].next.Compare(w.retries[copyRetryKey(y)].next)
	})
	for _, r := range rows {
		if r.Target != target.Name || r.Waiting == "" || w.isBackingOff(copyRetryKey(r), now) || ctx.Err() != nil || !w.isCopier(ctx, r) {
			continue
		}
		name := w.Guests.NameOf(ha.GuestID(r.VM))
		job, done := w.jobs.Track(ctx, "copy a backup to "+target.Name, name)
		err := w.copyPending(job, target, r)
		api.ReportJobError(job, err)
		done()
		if w.recordAttempt(copyRetryKey(r), err); err != nil {
			w.Log.Info("cannot copy a backup to its target yet", "vm", name, "target", target.Name, "reason", err)
		}
		if errors.Is(err, repository.ErrUnreachable) { // the other copies would fail too
			w.recordAttempt("", err)
			return nil
		}
		w.recordAttempt("", nil)
	}
	return nil
}

// startScheduledBackup snapshots a guest whose backup is due, and queues the copy to the target.
// since is when the backup became due. If a suitable snapshot was taken since then for another
// target, that snapshot is reused.
func (rn *Runner) startScheduledBackup(ctx context.Context, target string, plan records.BackupPlan, g *guest.Guest, since time.Time) (err error) {
	unlock, ok := rn.tryLockGuest(g.ID)
	if !ok {
		return nil // another backup of the guest is running; the scheduler tries again later
	}
	defer unlock()
	ctx, done := rn.jobs.Track(ctx, "take the snapshot for a scheduled backup", g.Name())
	defer done()
	defer func() { api.ReportJobError(ctx, err) }()

	snap, err := rn.findReusableSnapshot(ctx, g, plan, since)
	if errors.Is(err, errSnapshotGone) {
		options := api.SnapshotOptions{NoMemory: plan.NoMemory, Quiesce: plan.Quiesce, Scheduled: true}
		snap, _, err = rn.take(ctx, g, options, func(api.SnapshotProgress) {})
	}
	if err != nil {
		return err
	}

	if err := rn.queueCopy(ctx, g.ID, target, snap); err != nil {
		return err
	}
	return rn.catalog.updateStatus(g.ID, target, func(r *records.BackupStatus) { r.Begun = time.Now() })
}

// findReusableSnapshot returns the guest's newest backup snapshot that was taken after since and
// satisfies plan. It returns errSnapshotGone if there is none.
func (rn *Runner) findReusableSnapshot(ctx context.Context, g *guest.Guest, plan records.BackupPlan, since time.Time) (snapshot.Snapshot, error) {
	list, err := rn.snapshots.ListAll(ctx)
	if err != nil {
		return snapshot.Snapshot{}, err
	}

	needsFreeze := isFreezeDue(ctx, g, plan.Quiesce)
	for _, snap := range slices.Backward(list) {
		if snap.VM == g.ID && snap.Backup && satisfiesPlan(snap.Record, plan, needsFreeze) && snap.Time.After(since) && !isInFuture(snap.Time, time.Now()) {
			return snap.Snapshot, nil
		}
	}
	return snapshot.Snapshot{}, errSnapshotGone
}

// satisfiesPlan reports whether a snapshot has the memory and quiescing that plan requires. A
// snapshot of a stopped guest satisfies every plan.
func satisfiesPlan(snap snapshot.Record, plan records.BackupPlan, needsFreeze bool) bool {
	return snap.RunState == string(vm.StateStopped) || (snap.Memory != plan.NoMemory && (snap.Quiesced || !needsFreeze))
}

// copyPending copies a guest's pending snapshot to the target, then applies the plan's retention
// policy. If the target is full, copyPending prunes it and retries once.
func (rn *Runner) copyPending(ctx context.Context, target records.BackupTarget, r records.BackupStatus) error {
	unlock, ok := rn.tryLockGuest(r.VM)
	if !ok {
		return nil // another backup of the guest is running; the scheduler tries again later
	}
	defer unlock()
	found, err := rn.findSnapshot(ctx, r.Waiting)
	if errors.Is(err, errSnapshotGone) { // the snapshot was deleted or lost with a host, so make a new backup due
		return rn.catalog.updateStatus(r.VM, r.Target, func(r *records.BackupStatus) { r.Waiting, r.Failure, r.Full, r.Begun = "", "", false, time.Time{} })
	}
	if err != nil {
		return err
	}
	snap := found.Snapshot
	_, err = rn.copyAndRecord(ctx, target, snap, func(int64) {})
	if errors.Is(err, repository.ErrFull) {
		if done, failed := rn.maintainer.prune(ctx, target, api.BackupPruneOptions{}); failed == nil && done.FreedBytes > 0 {
			_, err = rn.copyAndRecord(ctx, target, snap, func(int64) {})
		}
	}
	if err != nil {
		return err
	}
	return rn.maintainer.pruneAfterBackup(ctx, target, r.VM)
}

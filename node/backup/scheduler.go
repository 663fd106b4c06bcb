package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/snapshot/repository"
)

const (
	// schedulerInterval is how often the scheduler checks for due backups and pending copies.
	schedulerInterval = 10 * time.Second
	// maxRetryDelay caps the exponential backoff between attempts.
	maxRetryDelay = 5 * time.Minute
	// stallTimeout is how long a copy may make no progress before it is aborted and retried. It
	// must exceed the time that a slow link needs for one file.
	stallTimeout = 15 * time.Minute
)

// errStalled means that a transfer made no progress although the target reported no error.
var errStalled = fmt.Errorf("%w: no progress for %v", repository.ErrUnreachable, stallTimeout)

// withStallTimeout returns a context that is cancelled with errStalled when a transfer makes no
// progress for stallTimeout. Call advance with the bytes read so far, and with -1 to release the
// context.
func withStallTimeout(ctx context.Context) (_ context.Context, advance func(read int64)) {
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(stallTimeout, func() { cancel(errStalled) })
	var mu sync.Mutex
	last := int64(-1)
	return ctx, func(read int64) {
		mu.Lock()
		defer mu.Unlock()
		switch {
		case read < 0:
			timer.Stop()
			cancel(nil)
		case read != last:
			last = read
			timer.Reset(stallTimeout)
		}
	}
}

// isRunning reports whether Run has started and the agent is not shutting down.
func (b *Manager) isRunning() bool {
	agentCtx := b.agentCtx.Load()
	return agentCtx != nil && (*agentCtx).Err() == nil
}

// Run takes scheduled backups, retries pending copies and runs restore tests until ctx is
// cancelled. Each target is handled by its own goroutine, so a slow target does not delay the
// others.
func (b *Manager) Run(ctx context.Context) {
	b.agentCtx.Store(&ctx)
	var jobs sync.WaitGroup
	defer waitForShutdown(&jobs)
	jobs.Go(func() { b.runRestoreTests(ctx) })
	sweep := sync.OnceFunc(func() { b.removeStaleTestGuests(ctx) })
	workers := map[string]*targetWorker{}
	task.Every(ctx, schedulerInterval, func() {
		sweep()
		targets, err := b.Catalog.targets()
		if err != nil {
			b.Log.Warn("cannot read the list of backup targets", "error", err)
			return
		}
		for _, p := range targets {
			w := workers[p.Name]
			if w == nil {
				w = &targetWorker{Manager: b, retries: map[string]retryState{}}
				workers[p.Name] = w
			}
			if !w.busy.CompareAndSwap(false, true) {
				continue
			}
			jobs.Go(func() {
				defer w.busy.Store(false)
				if err := w.runOnce(ctx, p, time.Now()); err != nil && ctx.Err() == nil {
					b.Log.Warn("cannot run the scheduled work of a backup target", "target", p.Name, "error", err)
				}
			})
		}
		if err := b.updateAlarms(time.Now()); err != nil {
			b.Log.Warn("cannot update the backup alarms", "error", err)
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
	*Manager
	busy    atomic.Bool
	retries map[string]retryState // key: a guest's UUID for taking its snapshot, copyRetryKey for copying it, "" for reaching the target
	space   spaceCheck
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
	plans, err := w.Catalog.plans(target.Name)
	if err != nil {
		return err
	}
	for _, g := range w.Guests.List() {
		r, err := w.Catalog.guestStatus(g.ID, target.Name)
		if err != nil {
			return err
		}
		plan := effectivePlan(plans, g)
		since, dueNow := isDue(plan, r, now)
		if !dueNow || w.isBackingOff(g.ID, now) || ctx.Err() != nil {
			continue
		}
		err = w.startScheduledBackup(ctx, target.Name, *plan, g, since)
		if w.recordAttempt(g.ID, err); err != nil && ctx.Err() == nil {
			w.Log.Warn("cannot snapshot a guest for its backup; will retry", "vm", g.Name(), "target", target.Name, "error", err)
		}
	}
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
	rows, err := w.Catalog.guestStatuses("")
	if err != nil {
		return err
	}
	slices.SortStableFunc(rows, func(x, y records.BackupStatus) int {
		return w.retries[copyRetryKey(x)].next.Compare(w.retries[copyRetryKey(y)].next)
	})
	for _, r := range rows {
		g := w.Guests.Get(r.VM)
		if r.Target != target.Name || r.Waiting == "" || g == nil || !g.IsOwner() || w.isBackingOff(copyRetryKey(r), now) || ctx.Err() != nil {
			continue
		}
		job, done := w.jobs.Track(ctx, "copy a backup to "+target.Name, g.Name())
		err := w.copyPending(job, target, r)
		done()
		if w.recordAttempt(copyRetryKey(r), err); err != nil {
			w.Log.Info("cannot copy a backup to its target yet", "vm", g.Name(), "target", target.Name, "reason", err)
		}
		if errors.Is(err, repository.ErrUnreachable) { // the other copies would fail too
			w.recordAttempt("", err)
			return nil
		}
		w.recordAttempt("", nil)
	}
	return nil
}

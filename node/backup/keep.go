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
	keepEvery = 10 * time.Second
	// maxRetryDelay caps the exponential backoff between attempts.
	retryMost = 5 * time.Minute
	// stallTimeout is how long a copy may make no progress before it is aborted and retried. It
	// must exceed the time that a slow link needs for one file.
	standsMost = 15 * time.Minute
)

// errStalled means that a transfer made no progress although the target reported no error.
var errStands = fmt.Errorf("%w: nothing has moved for %v", repository.ErrAway, standsMost)

// withStallTimeout returns a context that is cancelled with errStalled when a transfer makes no
// progress for stallTimeout. Call advance with the bytes read so far, and with -1 to release the
// context.
func whileMoving(ctx context.Context) (_ context.Context, moves func(read int64)) {
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(standsMost, func() { cancel(errStands) })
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
			timer.Reset(standsMost)
		}
	}
}

// isRunning reports whether Run has started and the agent is not shutting down.
func (b *Backups) runs() bool {
	life := b.life.Load()
	return life != nil && (*life).Err() == nil
}

// Run takes scheduled backups, retries pending copies and runs restore tests until ctx is
// cancelled. Each target is handled by its own goroutine, so a slow target does not delay the
// others.
func (b *Backups) Keep(ctx context.Context) {
	b.life.Store(&ctx)
	var jobs sync.WaitGroup
	defer leave(&jobs)
	jobs.Go(func() { b.keepTrying(ctx) })
	sweep := sync.OnceFunc(func() { b.sweep(ctx) })
	working := map[string]*attendant{}
	task.Every(ctx, keepEvery, func() {
		sweep()
		places, err := b.Book.places()
		if err != nil {
			b.Commands.Log.Warn("cannot read where backups are kept", "error", err)
			return
		}
		for _, p := range places {
			a := working[p.Name]
			if a == nil {
				a = &attendant{Backups: b, tries: map[string]try{}}
				working[p.Name] = a
			}
			if !a.busy.CompareAndSwap(false, true) {
				continue
			}
			jobs.Go(func() {
				defer a.busy.Store(false)
				if err := a.attend(ctx, p, time.Now()); err != nil && ctx.Err() == nil {
					b.Commands.Log.Warn("cannot see to the backups in a place", "place", p.Name, "error", err)
				}
			})
		}
		if err := b.watch(time.Now()); err != nil {
			b.Commands.Log.Warn("cannot see whether backups are late", "error", err)
		}
	})
}

// shutdownTimeout is how long a stopping agent waits for backup jobs. It is short because guests
// are paused when the agent is down for longer than their leases.
const leaveBound = 300 * time.Millisecond

// waitForShutdown waits up to shutdownTimeout for cancelled jobs. A job that is blocked on an
// unresponsive target is abandoned; process exit can interrupt it without harming the repository.
func leave(jobs *sync.WaitGroup) {
	done := make(chan struct{})
	go func() { defer close(done); jobs.Wait() }()
	select {
	case <-done:
	case <-time.After(leaveBound):
	}
}

// targetWorker runs the scheduled work of one backup target.
type attendant struct {
	*Backups
	busy  atomic.Bool
	tries map[string]try // by guest UUID or copyRetryKey; "" is the target itself
	room  attention
}

// retryState is the backoff state of a failing operation.
type try struct {
	next time.Time
	wait time.Duration
}

func (a *attendant) waits(what string, now time.Time) bool { return now.Before(a.tries[what].next) }

// recordAttempt resets the backoff after a success and doubles it after a failure.
func (a *attendant) tried(what string, err error) {
	if err == nil {
		delete(a.tries, what)
		return
	}
	t := a.tries[what]
	t.wait = min(max(2*t.wait, keepEvery), retryMost)
	t.next = time.Now().Add(t.wait)
	a.tries[what] = t
}

// runOnce snapshots this node's guests whose backups are due, even if the target is unreachable. It
// then copies the pending snapshots to the target.
func (a *attendant) attend(ctx context.Context, place records.BackupPlace, now time.Time) error {
	defer a.lookForRoom(ctx, place, now)
	plans, err := a.Book.plans(place.Name)
	if err != nil {
		return err
	}
	for _, g := range a.Commands.Guests.List() {
		r, err := a.Book.guest(g.ID, place.Name)
		if err != nil {
			return err
		}
		plan := planFor(plans, g)
		since, is := due(plan, r, now)
		if !is || a.waits(g.ID, now) || ctx.Err() != nil {
			continue
		}
		err = a.begin(ctx, place.Name, *plan, g, since)
		if a.tried(g.ID, err); err != nil && ctx.Err() == nil {
			a.Commands.Log.Warn("cannot take a guest for its backup; vmctl tries again", "vm", g.Name(), "place", place.Name, "error", err)
		}
	}
	return a.deliverAll(ctx, place, now)
}

// copyRetryKey returns the backoff key for copying a guest's pending snapshot.
func copyOf(r records.BackupGuest) string { return "copy " + r.VM }

// copyAllPending copies all pending snapshots to the target. Guests whose copies failed most
// recently go last, so that they do not delay the others.
func (a *attendant) deliverAll(ctx context.Context, place records.BackupPlace, now time.Time) error {
	if a.waits("", now) {
		return nil
	}
	rows, err := a.Book.guests("")
	if err != nil {
		return err
	}
	slices.SortStableFunc(rows, func(x, y records.BackupGuest) int { return a.tries[copyOf(x)].next.Compare(a.tries[copyOf(y)].next) })
	for _, r := range rows {
		g := a.Commands.Guests.Get(r.VM)
		if r.Place != place.Name || r.Waiting == "" || g == nil || !g.IsMine() || a.waits(copyOf(r), now) || ctx.Err() != nil {
			continue
		}
		err := a.deliver(ctx, place, r)
		if a.tried(copyOf(r), err); err != nil {
			a.Commands.Log.Info("backups wait for a place", "vm", g.Name(), "place", place.Name, "reason", err)
		}
		if errors.Is(err, repository.ErrAway) { // the other copies would fail too
			a.tried("", err)
			return nil
		}
		a.tried("", nil)
	}
	return nil
}

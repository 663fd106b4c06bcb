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
	// keepEvery is how often it is looked for copies that wait for a place.
	keepEvery = 10 * time.Second
	// retryMost is the longest time between two tries.
	retryMost = 5 * time.Minute
	// standsMost is how long a copy may stand still before it is begun anew: longer than a
	// slow line needs for one file.
	standsMost = 15 * time.Minute
)

// errStands: a place does not take anything, and does not say why.
var errStands = fmt.Errorf("%w: nothing has moved for %v", repository.ErrAway, standsMost)

// whileMoving is a context that ends when what it is for stands still. moves hears how far it
// is; -1 ends it.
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

// runs says whether this agent is not about to end.
func (b *Backups) runs() bool {
	life := b.life.Load()
	return life != nil && (*life).Err() == nil
}

// Keep backs guests up as planned, and copies what waits for a place, until ctx ends. Each place
// has a goroutine of its own while there is something to do: one that is slow delays no other.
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

// leaveBound is how long an agent that ends waits for places. Guests freeze when it is away for
// longer than their leases.
const leaveBound = 300 * time.Millisecond

// leave waits for jobs whose context has ended, but not for a place that does not answer: what is
// cut off there by the end of the process is of no harm.
func leave(jobs *sync.WaitGroup) {
	done := make(chan struct{})
	go func() { defer close(done); jobs.Wait() }()
	select {
	case <-done:
	case <-time.After(leaveBound):
	}
}

// attendant looks after one place.
type attendant struct {
	*Backups
	busy  atomic.Bool
	tries map[string]try // by guest or copyOf; those of the place itself have no name
	room  attention
}

// try is when something is tried again.
type try struct {
	next time.Time
	wait time.Duration
}

func (a *attendant) waits(what string, now time.Time) bool { return now.Before(a.tries[what].next) }

// tried notes how a try has ended.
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

// attend takes the guests of this node that are due, whatever the place does, and copies what
// waits for it.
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

// copyOf names the tries to copy a guest.
func copyOf(r records.BackupGuest) string { return "copy " + r.VM }

// deliverAll copies what waits for the place. The guest that has failed last comes last, so that it
// holds up no other.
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
		if errors.Is(err, repository.ErrAway) { // the others would fare no better
			a.tried("", err)
			return nil
		}
		a.tried("", nil)
	}
	return nil
}

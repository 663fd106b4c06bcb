package guest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/node/events"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/vm/wait"
)

const (
	recoveryInterval   = 100 * time.Millisecond
	recoveryRetryDelay = time.Second
	// alarmStuck is raised while the recovery of an operation has been failing for stuckAfter.
	alarmStuck = "operation-stuck"
	stuckAfter = time.Minute
)

// RecoverOperations completes or undoes the stored operations that no command runs, until ctx is done. They are recovered
// concurrently, because some take hours.
func (a *Manager) RecoverOperations(ctx context.Context, recoverers Recoverers) {
	var workers sync.WaitGroup
	defer workers.Wait()
	for _, alarm := range a.host.Alarms.List() {
		if alarm.Kind == alarmStuck {
			a.host.Alarms.RaiseOrClear(alarmStuck, alarm.VM, false, "")
		}
	}
	ticker := time.NewTicker(recoveryInterval)
	defer ticker.Stop()
	for a.hasHostLeftovers.Store(true); ctx.Err() == nil; {
		for _, g := range a.List() {
			for _, op := range g.OwnedOperations() {
				if o, ctx := g.Operations.attend(ctx, op); o != nil {
					workers.Go(func() { defer o.leave(); a.recoverOnGuest(ctx, g, o, recoverers.ofGuest[op.Kind]) })
				}
			}
		}
		for _, op := range a.attendHostLeftovers() {
			workers.Go(func() { defer a.attended.Delete(op.ID); a.recoverOnHost(ctx, op, recoverers.ofHost[op.Kind]) })
		}
		select {
		case <-ticker.C:
		case <-a.added:
		case <-ctx.Done():
		}
	}
}

func (a *Manager) recoverOnGuest(ctx context.Context, g *Guest, o *Operation, r guestRecoverer) {
	if r.isDue == nil {
		r.isDue = IsSettled
	}
	op := o.record()
	hasArrived := op.Kind == operation.Clone && op.Destination == g.NodeName() // its command has stayed on the source
	a.persevere(ctx, op, g.Name, r.isRoutine || hasArrived, func() (outcome, error) {
		stored, isStored := g.OwnedOperations().Find(op.Is) // its command may have ended it a moment ago
		switch {
		case !isStored:
			return vanished, nil
		case !r.isDue(g):
			return notDue, nil
		}
		isCompleted, err := false, error(errUnknownKind)
		if r.recover != nil {
			o.setFinishing(true)
			isCompleted, err = r.recover(ctx, g, g.Operations.withPathNow(stored))
		}
		if err != nil {
			defer o.setFinishing(false)
		}
		if errors.Is(err, errNoLongerDue) {
			return notDue, nil
		}
		if err == nil || errors.Is(err, ErrGaveUp) {
			g.Operations.takeInterrupted(op.Is)
			if g.OwnedOperations().Has(op.Is) {
				err = cmp.Or(o.drop(), err)
			}
		}
		return outcomeOf(isCompleted), err
	})
}

// IsSettled reports whether the guest has a lease, and is not in the middle of a failover, a start or an exit.
func IsSettled(g *Guest) bool {
	now := g.State()
	return now.HasLease() && now.PendingFailover() == nil && !now.MayBeStarting() && !now.HandlingExit()
}

// attendHostLeftovers returns the host's stored operations that nothing runs, and marks them as attended.
func (a *Manager) attendHostLeftovers() (leftovers operation.List) {
	if !a.hasHostLeftovers.Swap(false) {
		return nil
	}
	list, err := a.HostOperations()
	if err != nil {
		a.host.Log.Warn("cannot read the stored operations", "error", err)
	}
	for _, op := range list {
		if _, isAttended := a.attended.LoadOrStore(op.ID, true); !isAttended {
			leftovers = append(leftovers, op)
		}
	}
	return leftovers
}

func (a *Manager) recoverOnHost(ctx context.Context, op operation.Record, r hostRecoverer) {
	ctx = operation.WithJob(ctx, operation.Job{ID: op.ID, User: op.User})
	a.persevere(ctx, op, func() string { return op.Name }, r.isRoutine, func() (outcome, error) {
		switch list, err := a.HostOperations(); {
		case err != nil || !list.Has(op.Is):
			return vanished, err
		case r.isDue != nil && !r.isDue(op):
			return notDue, nil
		}
		isCompleted, err := false, error(errUnknownKind)
		if r.recover != nil {
			isCompleted, err = r.recover(ctx, op)
		}
		if ctx.Err() == nil && (err == nil || errors.Is(err, ErrGaveUp)) {
			err = cmp.Or(a.dropHostOperation(op.ID), err)
		}
		return outcomeOf(isCompleted), err
	})
}

type outcome int

const (
	notDue outcome = iota
	vanished
	undone
	completed
)

func outcomeOf(isCompleted bool) outcome {
	if isCompleted {
		return completed
	}
	return undone
}

// persevere repeats attempt until it has recovered an operation, and records the result. guestName returns "" if the
// operation has no guest.
func (a *Manager) persevere(ctx context.Context, op operation.Record, guestName func() string, isRoutine bool, attempt func() (outcome, error)) {
	var failingSince time.Time
	defer func() {
		if !failingSince.IsZero() {
			a.host.Alarms.RaiseOrClear(alarmStuck, guestName(), false, "")
		}
	}()
	for delay := time.Duration(0); wait.Sleep(ctx, delay); {
		result, err := attempt()
		name := guestName()
		subject := describeInterrupted(op, name)
		switch {
		case ctx.Err() != nil, result == vanished && err == nil, result == completed && err == nil && isRoutine:
		case errors.Is(err, ErrGaveUp):
			a.host.Journal.Record(events.Warning, "operation-failed", name, subject+", and "+events.JoinLines(err.Error()))
		case err != nil:
			if delay = recoveryRetryDelay; failingSince.IsZero() {
				failingSince = time.Now()
				a.host.Log.Warn("cannot recover an operation; will retry", "vm", name, "operation", op.Kind, "job", op.ID, "error", err)
			} else if time.Since(failingSince) > stuckAfter {
				a.host.Alarms.RaiseOrClear(alarmStuck, name, true, subject+", and can be neither completed nor undone: "+events.JoinLines(err.Error()))
			}
			continue
		case result == notDue:
			delay = recoveryInterval
			continue
		case result == completed:
			a.host.Journal.Record(events.Info, "operation-completed", name, subject+", and has been completed")
		default:
			a.host.Journal.Record(events.Warning, "operation-undone", name, subject+", and has been undone")
		}
		return
	}
}

func describeInterrupted(op operation.Record, guestName string) string {
	if guestName != "" {
		guestName += ": "
	}
	return fmt.Sprintf("%sthe %s (job %s) was interrupted on node %s", guestName, op.Noun(), op.ID, op.Node)
}

// interruptedOperations returns the operations of a stored record that have begun on the given node.
func interruptedOperations(record records.Guest, node string) (list operation.List) {
	for _, op := range record.Operations {
		if op.Node == node && op.Kind != operation.Migrate && op.Kind != operation.Protect {
			op.DeletesFile = op.DeletesFile && !HasDisk(record.Spec, op.Disk) // the guest may have written to a disk that it had
			list = append(list, op)
		}
	}
	return list
}

// cleanUpAsFormerOwner does this host's part of the operations that were interrupted here before another node took the guest
// over. That node may never have learned of them.
func (all *Operations) cleanUpAsFormerOwner(ctx context.Context, disks *RemovedDisks) {
	g := all.guest
	if g.State().Owner() == "" {
		return
	}
	for _, op := range all.takeInterrupted(func(operation.Record) bool { return true }) {
		text := fmt.Sprintf("%s, and node %s has taken the guest over; `%s` shows whether it has taken effect",
			describeInterrupted(op, g.Name()), g.OwnerName(), commandThatShows(op.Kind, g.Name()))
		all.journal.Record(events.Warning, "operation-interrupted", g.Name(), text)
		if op.Kind != operation.AddDisk && op.Kind != operation.RemoveDisk {
			continue
		}
		op = all.withPathNow(op)
		if op.DeletesFile = op.DeletesFile && !disks.isSharedFile(op.File); !HasDisk(g.Spec(), op.Disk) { // only the owner's spec is certainly current
			if err := disks.DisposeOfDisk(ctx, operation.As[operation.DiskFileParams](op)); err != nil {
				g.Log.Error("cannot finish the removal of a disk", "error", err)
			}
		}
	}
}

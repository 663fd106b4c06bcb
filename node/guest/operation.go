package guest

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"vmctl/node/model"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/state"
)

// Operation is an operation that this agent has admitted for a guest. Guest.Do passes it to its command.
type Operation struct {
	all     *Operations
	attempt string             // see Command
	cancel  context.CancelFunc // nil for a creation
	ending  operation.Ending   // only the command's goroutine uses it
	replica changeConfirmer    // set by Guest.Do
	// wasProtected is set if the guest had protection at the admission. Its partner would take it over until it hears otherwise.
	wasProtected bool

	holder    operation.Holder // guarded by all.mu
	wasStored atomic.Bool
}

// changeConfirmer is what an Operation needs of *ReplicaKeeper.
type changeConfirmer interface {
	confirmChange(ctx context.Context) error
}

// Header identifies the operation.
func (o *Operation) Header() operation.Header { return o.record().Header() }

func (o *Operation) record() operation.Record {
	o.all.mu.Lock()
	defer o.all.mu.Unlock()
	return o.holder.Record
}

// Claim gives the operation further resources, by the rules of operation.InTurn.
func (o *Operation) Claim(ctx context.Context, attempt string, needs operation.Resource) error {
	g, onWait := o.all.guest, operation.JobOf(ctx).OnWait
	wasOwner, patience := g.IsOwner(), time.NewTimer(settleTimeout)
	defer patience.Stop()
	for isPatient, hasWaited := true, false; ; hasWaited = true {
		now, changed := g.Watch()
		if hasWaited && wasOwner && (!now.IsOwner() || now.Removed()) {
			return errNotOwned(g, attempt)
		}
		verdict, holder := o.all.tryClaim(o, needs)
		switch {
		case verdict == operation.Proceed:
			if hasWaited && onWait != nil {
				onWait("")
			}
			return nil
		case verdict == operation.Refuse, verdict == operation.WaitBriefly && !isPatient && !holder.IsFinishing:
			return errInTheWay(g, attempt, o.record().Kind, holder)
		case verdict == operation.Preempt:
			o.all.cancelActive(holder.Is)
		case onWait != nil:
			onWait("waiting for job " + holder.ID)
		}
		select {
		case <-changed:
		case <-patience.C:
			isPatient = false
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// Release frees the resources of an operation whose remaining steps do not need them.
func (o *Operation) Release() {
	o.all.mu.Lock()
	o.holder.Uses = 0
	o.all.mu.Unlock()
	o.all.guest.WakeWaiters()
}

// Plan replaces the operation's parameters, without storing them.
func (o *Operation) Plan(params operation.Params) {
	o.all.mu.Lock()
	defer o.all.mu.Unlock()
	o.holder.Record = o.holder.With(params)
}

// Store writes the operation into the guest's record, so that it is recovered after a crash. It must precede the first
// effect, and fails if this node has lost the guest.
func (o *Operation) Store() error {
	err := o.all.guest.UpdateOwnedRecord(o.AddTo)
	if errors.Is(err, state.ErrNotOwned) {
		return errNotOwnedFor(o.all.guest, "begin the "+o.record().NounOf(o.all.guest.Name()))
	}
	return err
}

// Commit stores the operation with its final parameters, for a kind whose commit point is that write.
func (o *Operation) Commit(params operation.Params) error {
	o.all.mu.Lock()
	o.holder.Record = o.holder.With(params)
	o.holder.Committed = true
	o.all.mu.Unlock()

	return o.Store()
}

// AddTo is like Store, for an operation whose first effect is a write of the guest's record.
func (o *Operation) AddTo(r *records.Guest) {
	o.wasStored.Store(true)
	o.all.mu.Lock()
	defer o.all.mu.Unlock()

	o.holder.Uses |= o.holder.UsesOnceStored()
	if o.holder.File != "" {
		o.holder.Pool = o.all.pools.Of(o.holder.File)
	}
	r.Operations = r.Operations.With(o.holder.Record)
}

// Step runs a function that no other step on the guest may overlap, not even that of a stop or a switchover. Steps do not nest.
// It fails instead if the command is cancelled, or this node loses the guest, while it waits for another step.
func (o *Operation) Step(ctx context.Context, step func() error) error {
	return o.all.steps.runForCommand(ctx, o.all.guest, o.attempt, step)
}

// WithoutLock interrupts the current step for work that may take hours, so that the guest can be stopped or switched over
// meanwhile. It fails if the guest has been started or lost by then.
func (o *Operation) WithoutLock(attempt string, work func() error) error {
	g := o.all.guest
	before := g.State()
	o.all.steps.Unlock()
	err := work()
	o.all.steps.Lock()

	switch now := g.State(); {
	case !now.IsOwner() || now.Removed() || now.Epoch() != before.Epoch():
		return errNotOwned(g, attempt)
	case err == nil && ((now.ShouldRun() && !before.ShouldRun()) || now.ShouldRun() != now.IsRunning()):
		return refuse(g, attempt, "it has been started or stopped meanwhile").WithHint("Try again.")
	}
	return err
}

func (o *Operation) setFinishing(isFinishing bool) {
	o.all.mu.Lock()
	o.holder.IsFinishing = isFinishing
	o.all.mu.Unlock()
	o.all.guest.WakeWaiters()
}

// SetEnding replaces the ending of the operation's kind. It takes effect when the command returns.
func (o *Operation) SetEnding(ending operation.Ending) { o.ending = ending }

// finish follows the command, whose error is in result.
func (o *Operation) finish(result *error) {
	switch o.ending {
	case operation.Drop:
		o.end()
	case operation.DropAndConfirm:
		isKnown := o.end()
		if (!isKnown || isOvertaken(o.all.guest.State())) && *result == nil && o.wasStored.Load() {
			*result = o.checkSurvivesFailover()
		}
	case operation.Keep:
		o.leave()
	}
}

func (o *Operation) concernsPartner() bool {
	return o.wasProtected || o.all.guest.HasConfiguredProtection()
}

// endSyncTimeout limits the wait for the partner to learn that an operation has ended.
const endSyncTimeout = 2 * time.Second

// end ends an operation that has happened, or that its command has undone, and reports whether the partner knows of that. An
// agent that stops leaves it stored instead, because that may have cut the command short.
func (o *Operation) end() (isKnown bool) {
	g := o.all.guest
	isDropped := g.State().Record().Operations.Has(o.record().Is) && !o.all.lifetime.IsAgentStopping() && o.drop() == nil
	o.leave()

	// A failover to a partner that knows only an earlier step would undo what the command is about to report.
	partner := g.State().Partner()
	if !isDropped || !o.concernsPartner() || !o.all.peers.IsReachable(partner) {
		return false
	}

	ctx, cancel := context.WithTimeout(context.Background(), endSyncTimeout)
	defer cancel()
	err := o.all.peers.SyncWith(ctx, partner)
	if err != nil {
		g.Log.Info("the partner will learn of the end of an operation later", "reason", err)
	}
	return err == nil
}

// isOvertaken reports whether another node has the guest. Its record can arrive before its heartbeat, even as the answer to a sync.
func isOvertaken(now state.State) bool { return !now.IsOwner() || now.Record().Epoch > now.Epoch() }

// checkSurvivesFailover rules out a failover to a partner that does not know a change, and fails if it cannot.
func (o *Operation) checkSurvivesFailover() error {
	g := o.all.guest
	var err error
	if !isOvertaken(g.State()) && o.all.lease.hasTiebreaker() {
		err = o.replica.confirmChange(context.Background())
	}

	reason := ""
	switch {
	case isOvertaken(g.State()):
		reason = "another node has taken the guest over"
	case err != nil:
		reason = err.Error()
	default:
		return nil
	}
	return model.Errorf(model.Unreachable, "the %s may be undone by a failover: %s", o.record().NounOf(g.Name()), reason).
		WithHint("`%s` on its owner shows whether it has taken effect.", commandThatShows(o.record().Kind, g.Name()))
}

// commandThatShows returns the command that shows the result of an operation.
func commandThatShows(kind operation.Kind, guest string) string {
	if kind == operation.Restore {
		return "vmctl snapshot ls " + guest // it marks the snapshot from which the guest descends
	}
	return "vmctl vm show " + guest
}

// drop removes the operation from the guest's record. If that fails, the recovery finds it there.
func (o *Operation) drop() error {
	record := o.record()
	return o.all.guest.UpdateOwnedRecord(func(r *records.Guest) { r.Operations = r.Operations.Without(record.Is) })
}

// leave ends the command, but leaves the stored operation to the recovery.
func (o *Operation) leave() {
	o.all.mu.Lock()
	o.all.active = slices.DeleteFunc(o.all.active, func(other *Operation) bool { return other == o })
	o.all.mu.Unlock()

	if o.cancel != nil {
		o.cancel()
	}
	o.all.guest.WakeWaiters()
}

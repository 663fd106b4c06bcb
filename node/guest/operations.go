package guest

import (
	"context"
	"slices"
	"sync"
	"time"

	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/operation"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/state"
)

// Operations keeps the operations on one guest apart. It knows what this agent is doing; the guest's record has what must outlast
// the agent.
type Operations struct {
	guest    *state.Guest
	steps    *stepLock
	lease    voterView
	peers    recordSyncer
	pools    *pool.Manager
	journal  *events.Journal
	lifetime agentLifetime

	mu     sync.Mutex
	active []*Operation
	// interrupted holds the operations that the previous agent has left, until they are recovered.
	interrupted operation.List
}

// settleTimeout is how long a command waits for a state that is about to end, so that a script's next command is not refused.
const settleTimeout = 3 * time.Second

// do is Guest.Do without the conflicts and the step.
func (all *Operations) do(ctx context.Context, command Command, run func(context.Context, *Operation) error) (err error) {
	ctx, op, err := all.admit(ctx, command)
	if err != nil {
		return err
	}
	defer op.finish(&err)

	return run(ctx, op)
}

// admit begins an operation. The caller must use the returned context, and must end the operation.
func (all *Operations) admit(ctx context.Context, command Command) (context.Context, *Operation, error) {
	request := operation.Record{Kind: command.Kind}.With(command.Params)
	ctx, request = operation.Begin(ctx, request, all.guest.NodeName(), time.Now())
	o := &Operation{all: all, attempt: command.Attempt, holder: operation.Holder{Record: request}, ending: command.Kind.Ending()}
	ctx, o.cancel = context.WithCancel(ctx)

	var err error
	needs := command.Kind.Uses() | command.AlsoUses
	switch command.Kind.Admission() {
	case operation.InTurn:
		err = o.Claim(ctx, command.Attempt, needs)
	case operation.IfIdle:
		verdict, _ := all.tryClaim(o, needs)
		if verdict != operation.Proceed {
			err = ErrBusy
		}
	case operation.AtOnce:
		o.holder.Uses = needs
		err = all.clearTheWay(command.Attempt, request.ID, needs, func() { all.active = append(all.active, o) })
	}
	if err != nil {
		o.cancel()
		return ctx, nil, err
	}

	o.wasProtected = all.guest.HasConfiguredProtection()
	return ctx, o, nil
}

// admitCreation makes a creation the first operation of its guest, which nobody else knows yet.
func (all *Operations) admitCreation(creation operation.Record) *Operation {
	all.mu.Lock()
	defer all.mu.Unlock()

	o := &Operation{all: all, holder: operation.Holder{Record: creation, Uses: creation.UsesOnceStored()}}
	all.active = append(all.active, o)
	return o
}

// attend makes a stored operation active for its recovery. It returns nil if the operation is active already.
func (all *Operations) attend(ctx context.Context, op operation.Record) (*Operation, context.Context) {
	all.mu.Lock()
	defer all.mu.Unlock()
	if slices.ContainsFunc(all.active, func(o *Operation) bool { return o.holder.Is(op) }) {
		return nil, ctx
	}

	o := &Operation{all: all, holder: operation.Holder{Record: op, Uses: op.UsesOnceStored(), IsUnattended: true}}
	ctx, o.cancel = context.WithCancel(operation.WithJob(ctx, operation.Job{ID: op.ID, User: op.User}))
	all.active = append(all.active, o)
	return o, ctx
}

// BeginOfflineWork admits background work on the disks of a stopped guest, and blocks its starts. It returns a function that does the
// work and lifts the block, or nil if the guest is not stopped or is busy. It must be called within a step, and that function outside.
func (all *Operations) BeginOfflineWork(ctx context.Context, kind operation.Kind, work func(context.Context) error) (run func() error) {
	ctx, op, err := all.admit(ctx, Command{Kind: kind})
	if err != nil {
		return nil
	}

	if !all.guest.BeginOfflineMigration() {
		op.end()
		return nil
	}

	return func() error {
		defer op.end()
		defer all.guest.EndOfflineMigration()
		return work(ctx)
	}
}

// clearTheWay cancels the background work that uses some resources, and fails if a long operation of another job does. Otherwise
// it calls enter with all.mu held.
func (all *Operations) clearTheWay(attempt, job string, needs operation.Resource, enter func()) error {
	for {
		all.mu.Lock()
		verdict, holder := operation.Decide(operation.Record{ID: job}, needs, all.holders())
		if verdict == operation.Proceed || verdict == operation.Wait {
			defer all.mu.Unlock()
			enter()
			return nil
		}
		all.mu.Unlock()

		if verdict != operation.Preempt {
			return errInTheWay(all.guest, attempt, "", holder)
		}
		all.stopActive(holder.Is)
	}
}

// tryClaim gives an operation some resources and makes it active, if the verdict is Proceed.
func (all *Operations) tryClaim(o *Operation, needs operation.Resource) (operation.Verdict, operation.Holder) {
	all.mu.Lock()
	defer all.mu.Unlock()

	verdict, holder := operation.Decide(o.holder.Record, needs, all.holders())
	if verdict != operation.Proceed {
		return verdict, holder
	}

	o.holder.Uses |= needs
	if !slices.Contains(all.active, o) {
		all.active = append(all.active, o)
	}
	return verdict, holder
}

// holders returns the active operations and, on the owner, the stored ones. The caller must hold all.mu.
func (all *Operations) holders() (holders []operation.Holder) {
	for _, o := range all.active {
		holders = append(holders, o.holder)
	}
	for _, stored := range all.guest.OwnedOperations() {
		if i := slices.IndexFunc(holders, func(h operation.Holder) bool { return h.Is(stored) }); i >= 0 {
			holders[i].Committed = stored.Committed
		} else {
			holders = append(holders, operation.Holder{Record: stored, Uses: stored.UsesOnceStored(), IsUnattended: true})
		}
	}
	return holders
}

func (all *Operations) activity() operation.Activity {
	all.mu.Lock()
	defer all.mu.Unlock()
	return operation.Activity{Holders: all.holders(), IsInStep: all.steps.IsLocked()}
}

// Cancel cancels the operations of the given kinds, and does not wait for their end.
func (all *Operations) Cancel(kinds ...operation.Kind) { all.cancelActive(operation.OfKind(kinds...)) }

// CancelBackgroundWork makes what vmctl has started by itself give way to a user's command, and waits until it has.
func (all *Operations) CancelBackgroundWork() {
	all.stopActive(func(op operation.Record) bool { return op.Kind.IsBackground() })
}

// cancelActive cancels the operations that match, and returns them.
func (all *Operations) cancelActive(matches func(operation.Record) bool) (cancelled []*Operation) {
	all.mu.Lock()
	defer all.mu.Unlock()
	for _, o := range all.active {
		if o.cancel != nil && matches(o.holder.Record) {
			o.cancel()
			cancelled = append(cancelled, o)
		}
	}
	return cancelled
}

// stopActive is like cancelActive, but waits until they have ended.
func (all *Operations) stopActive(matches func(operation.Record) bool) {
	for _, o := range all.cancelActive(matches) {
		for _, changed := all.guest.Watch(); all.isActive(o); _, changed = all.guest.Watch() {
			<-changed
		}
	}
}

func (all *Operations) isActive(o *Operation) bool {
	all.mu.Lock()
	defer all.mu.Unlock()
	return slices.Contains(all.active, o)
}

// Abandon drops the stored operations of a job that no command runs, at whatever step they are. It reports whether
// there was one. A migration, an instant restore and a move to another site cannot be abandoned, because the guest depends
// on their end.
func (all *Operations) Abandon(id string) (found bool, _ error) {
	g := all.guest
	for _, holder := range all.activity().Holders {
		if holder.ID == id && holder.Kind == operation.MoveReplica {
			return true, refuse(g, "cancel the move of the replica of", "vmctl would begin it again").
				WithHint("Name its partner with `vmctl vm set %s --replica-on NODE`.", g.Name())
		}
		if holder.ID != id || !holder.IsUnattended {
			continue
		}
		if operation.OfKind(operation.Migrate, operation.InstantRestore, operation.MoveSite)(holder.Record) {
			return true, model.Errorf(model.Conflict, "cancel the %s: it ends by itself", holder.NounOf(g.Name()))
		}
		if err := g.UpdateOwnedRecord(func(r *records.Guest) { r.Operations = r.Operations.Without(holder.Is) }); err != nil {
			return true, err
		}
		all.cancelActive(holder.Is)
		all.journal.Record(events.Warning, "operation-failed", g.Name(), describeInterrupted(holder.Record, g.Name())+", and a user has cancelled it")
		found = true
	}
	return found, nil
}

// takeInterrupted returns and forgets those of the previous agent's operations that match.
func (all *Operations) takeInterrupted(matches func(operation.Record) bool) operation.List {
	all.mu.Lock()
	defer all.mu.Unlock()
	before := all.interrupted
	all.interrupted = before.Without(matches)
	return before.Without(func(op operation.Record) bool { return !matches(op) })
}

// withPathNow follows an operation's file if its pool has moved on this node.
func (all *Operations) withPathNow(op operation.Record) operation.Record {
	if op.Node == all.guest.NodeName() || all.pools.IsShared(op.Pool) {
		op.File = all.pools.PathNow(op.Pool, op.File)
	}
	return op
}

func errInTheWay(g *state.Guest, attempt string, kind operation.Kind, holder operation.Holder) error {
	refusal := refuse(g, attempt, "%s", holder.Obstacle(kind))
	switch now := g.State(); {
	case holder.Kind == operation.InstantRestore:
		return refusal.WithHint("Try again when they are complete; `vmctl vm show %s` shows the progress. "+
			"If their source is damaged, `vmctl backup finish %[1]s --accept-loss` completes them.", g.Name())
	case holder.IsUnattended && now.FailureReason() != "":
		return refusal.WithHint("It does not start: %s. First stop it with `vmctl vm stop %s`.", now.FailureReason(), g.Name())
	case holder.IsUnattended:
		return refusal.WithHint("That job is about to end. Try again in a moment; `vmctl job ls` shows it.")
	}
	return refusal.WithHint("Try again when that is done, or cancel it with `vmctl job cancel %s`.", holder.ID)
}

func errNotOwned(g *state.Guest, attempt string) error {
	return errNotOwnedFor(g, attempt+" "+g.Name())
}

// errNotOwnedFor is errNotOwned for an attempt that names the guest already.
func errNotOwnedFor(g *state.Guest, attempt string) error {
	if g.IsRemoved() {
		return model.Errorf(model.NotFound, "%s: it has been removed", attempt)
	}
	return model.Errorf(model.Conflict, "%s: it belongs to node %s now", attempt, g.OwnerName()).WithHint("Try again.")
}

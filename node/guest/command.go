package guest

import (
	"context"
	"errors"

	"vmctl/node/operation"
)

// Command is a request for an operation on a guest. Its kind decides how it is admitted and how it ends.
type Command struct {
	Kind operation.Kind
	// Params are the parameters as far as they are known, or nil. The refusals of other requests name them.
	Params operation.Params
	// Attempt, such as "resize a disk of", begins the message of a refusal.
	Attempt string
	// AlsoUses adds to the resources that the kind needs for its admission.
	AlsoUses operation.Resource
	// RefuseIf is checked after the admission.
	RefuseIf []Conflict
	// InOneStep makes the check and the whole command one step.
	InOneStep bool
}

// ErrBusy means that background work was not admitted, because an operation uses the guest.
var ErrBusy = errors.New("a job is using the guest")

// Do admits an operation once no other is in its way, checks its conflicts, calls run, and ends the operation. run must call Store
// before its first effect, if the kind has a Recoverer. Its context is cancelled if the operation has to give way.
func (g *Guest) Do(ctx context.Context, command Command, run func(context.Context, *Operation) error) error {
	return g.Operations.do(ctx, command, func(ctx context.Context, op *Operation) error {
		op.replica = g.Replica
		checkAndRun := func() error {
			err := operation.CheckCondition(ctx)
			if err != nil {
				return err
			}
			err = g.RefuseIf(ctx, command.Attempt, command.RefuseIf...)
			if err != nil {
				return err
			}
			return run(ctx, op)
		}

		if command.InOneStep {
			return op.Step(ctx, checkAndRun)
		}
		return checkAndRun()
	})
}

// Activity returns what this node is doing with the guest. It answers every question of whether the guest is busy.
func (g *Guest) Activity() operation.Activity { return g.Operations.activity() }

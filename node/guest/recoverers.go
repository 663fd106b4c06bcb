package guest

import (
	"context"
	"errors"
	"fmt"

	"vmctl/node/operation"
)

// A Recoverer completes or undoes a stored operation of one kind, on whichever node owns the guest. P is that kind's type of
// parameters.
type Recoverer[P any] struct {
	// IsDue reports whether the time has come. If it is nil, the guest must have a lease, and be neither starting nor exiting.
	IsDue func(*Guest) bool
	// Recover is repeated until it succeeds, or fails with ErrGaveUp.
	Recover func(context.Context, *Guest, operation.Stored[P]) (isCompleted bool, _ error)
	// InOneStep makes Recover run with the step lock held.
	InOneStep bool
	// IsRoutine is set if the operation is completed this way even without a crash. Its completion is then no event.
	IsRoutine bool
}

// A HostRecoverer is like a Recoverer, for an operation that is stored on its host. If IsDue is nil, it is due at once.
type HostRecoverer[P any] struct {
	IsDue     func(operation.Stored[P]) bool
	Recover   func(context.Context, operation.Stored[P]) (isCompleted bool, _ error)
	IsRoutine bool
}

// ErrGaveUp marks the failure of a last step, such as a start, that would also have ended the command.
var ErrGaveUp = errors.New("its last step has failed")

var errUnknownKind = fmt.Errorf("%w: it needs a later version of vmctl", ErrGaveUp)

// errNoLongerDue means that a recoverer was not called, because the guest has changed during the wait for its step.
var errNoLongerDue = errors.New("the recovery is no longer due")

// Recoverers holds one recoverer for each kind. Each service registers its own before the recovery begins.
type Recoverers struct {
	ofGuest  map[operation.Kind]guestRecoverer
	ofHost   map[operation.Kind]hostRecoverer
	mistakes *[]error
}

// guestRecoverer is a Recoverer that takes the stored record, so that one table holds those of all kinds.
type guestRecoverer struct {
	isDue     func(*Guest) bool
	recover   func(context.Context, *Guest, operation.Record) (isCompleted bool, _ error) // nil for an unknown kind
	isRoutine bool
}

// hostRecoverer is the same for a HostRecoverer.
type hostRecoverer struct {
	isDue     func(operation.Record) bool
	recover   func(context.Context, operation.Record) (isCompleted bool, _ error)
	isRoutine bool
}

// NewRecoverers returns an empty table. Its copies share their content.
func NewRecoverers() Recoverers {
	return Recoverers{
		ofGuest:  map[operation.Kind]guestRecoverer{},
		ofHost:   map[operation.Kind]hostRecoverer{},
		mistakes: new([]error),
	}
}

// Register adds the recoverer for a kind of operation on a guest. Recoverers.Err reports a failure.
func Register[P operation.StoredParams[P]](all Recoverers, kind operation.Kind, r Recoverer[P]) {
	_, exists := all.ofGuest[kind]
	if !all.accepts(kind, exists, operation.Takes[P](kind)) {
		return
	}

	if r.IsDue == nil {
		r.IsDue = IsSettled
	}
	recoverRecord := func(ctx context.Context, g *Guest, op operation.Record) (isCompleted bool, _ error) {
		if r.InOneStep {
			g.steps.Lock()
			defer g.steps.Unlock()
			if !g.OwnedOperations().Has(op.Is) || !r.IsDue(g) { // the previous step may have been a switchover
				return false, errNoLongerDue
			}
		}
		return r.Recover(ctx, g, operation.As[P](op))
	}
	all.ofGuest[kind] = guestRecoverer{isDue: r.IsDue, recover: recoverRecord, isRoutine: r.IsRoutine}
}

// RegisterOnHost is like Register, for a kind that is stored on its host.
func RegisterOnHost[P operation.StoredParams[P]](all Recoverers, kind operation.Kind, r HostRecoverer[P]) {
	_, exists := all.ofHost[kind]
	if !all.accepts(kind, exists, operation.Takes[P](kind)) {
		return
	}

	all.ofHost[kind] = hostRecoverer{
		isDue: func(op operation.Record) bool {
			return r.IsDue == nil || r.IsDue(operation.As[P](op))
		},
		recover: func(ctx context.Context, op operation.Record) (isCompleted bool, _ error) {
			return r.Recover(ctx, operation.As[P](op))
		},
		isRoutine: r.IsRoutine,
	}
}

func (all Recoverers) accepts(kind operation.Kind, exists, takesParams bool) bool {
	var problem string
	switch {
	case exists:
		problem = "it has one already"
	case !takesParams:
		problem = "it has another type of parameters"
	default:
		return true
	}

	*all.mistakes = append(*all.mistakes, fmt.Errorf("register a recoverer for the operation %s: %s", kind, problem))
	return false
}

// Err returns the registrations that have failed. The agent must not start with any.
func (all Recoverers) Err() error { return errors.Join(*all.mistakes...) }

// Recover makes one attempt to complete or undo an operation on a guest, and leaves the operation stored. Only a recoverer with
// InOneStep needs it to be due.
func (all Recoverers) Recover(ctx context.Context, g *Guest, op operation.Record) (isCompleted bool, _ error) {
	r, isKnown := all.ofGuest[op.Kind]
	if !isKnown {
		return false, errUnknownKind
	}
	return r.recover(ctx, g, op)
}

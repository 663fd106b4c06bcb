package service

import (
	"context"
	"errors"
	"time"

	"vmctl/node/api"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// stateQueryTimeout limits a query of a guest's run state. A frozen QEMU never responds.
const Bound = time.Second

// reasonNoLease explains why a guest is frozen.
const Unleased = "its lease has ended: neither the peer nor the witness confirms that this node may run it"

// runStater is the part of a running QEMU that reports the guest's run state.
type Running interface {
	RunState(ctx context.Context) (vm.RunState, error)
	Exclusive(ctx context.Context, f func(context.Context) error) error
}

// guardClient queries the guard of a guest.
type Guard interface {
	PID() int
	Status(ctx context.Context) (guard.Status, error)
}

// stateQuery fills in the run state of v.
type Look func(ctx context.Context, m *state.Machine, v *api.VM)

// queryState is a stateQuery that always asks the guard and QEMU.
func Ask(ctx context.Context, m *state.Machine, v *api.VM) { View(ctx, m.Guard(), m, v) }

// queryStateCached is a stateQuery that skips the query if the guest was recently seen running.
// v.Lease must already be filled in: a guest without a lease is frozen, so the cache does not
// apply.
func Glance(ctx context.Context, m *state.Machine, v *api.VM) {
	asked := time.Now()
	if leased := v.Lease != nil && (!v.Lease.Required || v.Lease.RemainingSeconds > 0); leased && m.Lately.Runs(asked) {
		v.State = string(vm.StateRunning)
		return
	}
	if Ask(ctx, m, v); v.State == string(vm.StateRunning) && v.Reason == "" {
		m.Lately.Ran(asked)
	}
}

// fillRunState sets the run state of v and the reason for any problem. The guard gets only half of
// the timeout, so QEMU is still queried if the guard is hung or stopped.
func View(ctx context.Context, leash Guard, m Running, v *api.VM) {
	half, cancel := context.WithTimeout(ctx, Bound/2)
	defer cancel()
	status, err := leash.Status(half)
	if err == nil && status.Frozen {
		v.State, v.Reason = api.StateFrozen, Unleased
		return
	}
	mute := errors.Is(err, context.DeadlineExceeded)
	does, err := Of(ctx, m)
	if does != "" {
		v.State = string(does)
	}
	switch {
	case mute:
		v.Reason = guard.Silent(leash.PID())
	case does != "" && err != nil:
		v.Reason = err.Error()
	case errors.Is(err, context.DeadlineExceeded):
		v.Reason = vm.Silent(v.Name)
	}
}

// isFrozenByGuard reports whether the guard has frozen its guest.
func IsFrozen(ctx context.Context, leash Guard) bool {
	ctx, cancel := context.WithTimeout(ctx, Bound)
	defer cancel()
	status, err := leash.Status(ctx)
	return err == nil && status.Frozen
}

// effectiveRunState returns the run state as users see it: a guest that is paused only for a
// checkpoint counts as running. The returned state may be valid even with an error.
func Of(ctx context.Context, m Running) (does vm.RunState, err error) {
	if does, err = m.RunState(ctx); err != nil || does != vm.StatePaused {
		return does, err
	}
	err = m.Exclusive(ctx, func(ctx context.Context) error {
		now, err := m.RunState(ctx)
		if err == nil {
			does = now
		}
		return err
	})
	return does, err
}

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
const stateQueryTimeout = time.Second

// reasonNoLease explains why a guest is frozen.
const reasonNoLease = "its lease has ended: neither the peer nor the witness confirms that this node may run it"

// runStater is the part of a running QEMU that reports the guest's run state.
type runStater interface {
	RunState(ctx context.Context) (vm.RunState, error)
	WithRunStateLock(ctx context.Context, f func(context.Context) error) error
}

// guardClient queries the guard of a guest.
type guardClient interface {
	QEMUPID() int
	Status(ctx context.Context) (guard.Status, error)
}

// stateQuery fills in the run state of v.
type stateQuery func(ctx context.Context, m *state.Machine, v *api.VM)

// queryState is a stateQuery that always asks the guard and QEMU.
func queryState(ctx context.Context, m *state.Machine, v *api.VM) { fillRunState(ctx, m.Guard(), m, v) }

// queryStateCached is a stateQuery that skips the query if the guest was recently seen running.
// v.Lease must already be filled in: a guest without a lease is frozen, so the cache does not
// apply.
func queryStateCached(ctx context.Context, m *state.Machine, v *api.VM) {
	queriedAt := time.Now()
	if leased := v.Lease != nil && (!v.Lease.Required || v.Lease.RemainingSeconds > 0); leased && m.StatusCache.IsKnownRunning(queriedAt) {
		v.State = string(vm.StateRunning)
		return
	}
	if queryState(ctx, m, v); v.State == string(vm.StateRunning) && v.Reason == "" {
		m.StatusCache.MarkRunning(queriedAt)
	}
}

// fillRunState sets the run state of v and the reason for any problem. The guard gets only half of
// the timeout, so QEMU is still queried if the guard is hung or stopped.
func fillRunState(ctx context.Context, client guardClient, m runStater, v *api.VM) {
	guardCtx, cancel := context.WithTimeout(ctx, stateQueryTimeout/2)
	defer cancel()
	status, err := client.Status(guardCtx)
	if err == nil && status.Frozen {
		v.State, v.Reason = api.StateFrozen, reasonNoLease
		return
	}
	guardTimedOut := errors.Is(err, context.DeadlineExceeded)
	runState, err := effectiveRunState(ctx, m)
	if runState != "" {
		v.State = string(runState)
	}
	switch {
	case guardTimedOut:
		v.Reason = guard.UnresponsiveGuardMessage(client.QEMUPID())
	case runState != "" && err != nil:
		v.Reason = err.Error()
	case errors.Is(err, context.DeadlineExceeded):
		v.Reason = vm.UnresponsiveQEMUMessage(v.Name)
	}
}

// isFrozenByGuard reports whether the guard has frozen its guest.
func isFrozenByGuard(ctx context.Context, client guardClient) bool {
	ctx, cancel := context.WithTimeout(ctx, stateQueryTimeout)
	defer cancel()
	status, err := client.Status(ctx)
	return err == nil && status.Frozen
}

// effectiveRunState returns the run state as users see it: a guest that is paused only for a
// checkpoint counts as running. The returned state may be valid even with an error.
func effectiveRunState(ctx context.Context, m runStater) (runState vm.RunState, err error) {
	if runState, err = m.RunState(ctx); err != nil || runState != vm.StatePaused {
		return runState, err
	}
	err = m.WithRunStateLock(ctx, func(ctx context.Context) error {
		now, err := m.RunState(ctx)
		if err == nil {
			runState = now
		}
		return err
	})
	return runState, err
}

package status

import (
	"context"
	"errors"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
)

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
func fillRunState(ctx context.Context, client guest.GuardClient, m guest.RunStater, v *api.VM) {
	guardCtx, cancel := context.WithTimeout(ctx, guest.StateQueryTimeout/2)
	defer cancel()
	status, err := client.Status(guardCtx)
	if err == nil && status.Frozen {
		v.State = api.StateFrozen // only the caller knows the partner that the reason names
		return
	}
	guardTimedOut := errors.Is(err, context.DeadlineExceeded)
	runState, err := guest.EffectiveRunState(ctx, m)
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

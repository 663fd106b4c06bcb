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

// Bound bounds a look at a guest: a frozen one does not answer at all.
const Bound = time.Second

// Unleased is why a guest is frozen.
const Unleased = "its lease has ended: neither the peer nor the witness confirms that this node may run it"

// Running is the QEMU of a guest, as far as it says what the guest does.
type Running interface {
	RunState(ctx context.Context) (vm.RunState, error)
	Exclusive(ctx context.Context, f func(context.Context) error) error
}

// Guard is that of a guest.
type Guard interface {
	PID() int
	Status(ctx context.Context) (guard.Status, error)
}

// Look is a way to fill in what a guest does.
type Look func(ctx context.Context, m *state.Machine, v *api.VM)

// Ask is the Look that asks guard and QEMU.
func Ask(ctx context.Context, m *state.Machine, v *api.VM) { View(ctx, m.Guard(), m, v) }

// Glance is the Look that does not, where the guest is known to run. v has its lease: without one it is frozen.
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

// View fills in what a guest does, and what is wrong with that. A guard that hangs, or that
// somebody has stopped, leaves time to ask QEMU.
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

// IsFrozen says whether the guard has frozen a guest.
func IsFrozen(ctx context.Context, leash Guard) bool {
	ctx, cancel := context.WithTimeout(ctx, Bound)
	defer cancel()
	status, err := leash.Status(ctx)
	return err == nil && status.Frozen
}

// Of is what a guest does. One that stands still for a checkpoint is to its user what it is
// afterwards: running. After an error it may be known all the same.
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

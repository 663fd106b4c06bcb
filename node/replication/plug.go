package replication

import (
	"context"
	"errors"
	"time"

	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
)

// plugBound bounds a change of hardware, with what the guest takes to let go of some.
const plugBound = 5 * time.Minute

// Plug has the running guest become the machine of another spec, which is on record afterwards.
// What goes is gone before the record says so, and what comes is there after that: whoever finds the
// guest in between only has to add what it lacks. The caller holds Op.
func (s *Side) Plug(ctx context.Context, m *state.Machine, to vm.Spec) error {
	return s.between(ctx, m, "its hardware has changed; the replica is outdated until its next resync", func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, plugBound)
		defer cancel()
		s.Instants.once.Lock()
		defer s.Instants.once.Unlock()
		if err := s.detach(ctx); err != nil {
			return err
		}
		from, machine := s.guest.Spec(), s.guest.Pluggable(m)
		become := func(was, spec vm.Spec) error {
			err := machine.Remove(ctx, spec)
			if err == nil {
				err = s.guest.Write(func(r *records.Guest) { spec.Protection = r.Spec.Protection; r.Spec = spec })
			}
			if err == nil {
				err = machine.Add(ctx, spec)
			}
			if err == nil {
				err = vm.Limit(ctx, m.Machine, was, spec)
			}
			return err
		}
		defer s.Output.renew(ctx)
		if err := become(from, to); err != nil {
			return errors.Join(err, become(to, from))
		}
		return nil
	})
}

// complete gives an adopted guest what an earlier agent did not get to. It has no mirrors then.
func (s *Side) complete(ctx context.Context, m *state.Machine) {
	if m == nil || !m.Adopted || s.guest.Now().Protector != nil {
		return
	}
	machine := s.guest.Pluggable(m)
	if lacks, _ := machine.Lacks(ctx); len(lacks) > 0 {
		if err := machine.Add(ctx, m.Spec()); err != nil {
			s.guest.Log.Warn("cannot complete a change of the guest's hardware", "error", err)
		}
	}
}

// renew has a gate made for the cards that the guest has at present.
func (o *Output) renew(ctx context.Context) {
	gate := o.at()
	if gate == nil {
		return
	}
	for _ = gate.Close(); o.at() == gate && ctx.Err() == nil; {
		task.Pause(ctx, gateRetry)
	}
}

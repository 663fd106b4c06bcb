package guest

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// alarmLimits stands while a guest takes more than it should, or may.
const alarmLimits = "not-limited"

// keepHardware has a running guest be as its spec says: with its limits, and with every device,
// also if it ejects one, or lets go of one too late.
func keepHardware(ctx context.Context, g *Guest, m *state.Machine) {
	happens, cancel := m.Events()
	defer cancel()
	name := g.Name()
	if _, ended := m.Ended(); g.host.Runner.Platform.Jail && !m.Adopted && !ended && guard.Of(m.Guard().PID()) == 0 {
		g.host.Journal.Seldom(events.Warning, "not-jailed", name, fmt.Sprintf("the QEMU of %s runs as the agent's user; %s says why", name, g.Layout.QEMULog()))
	}
	defer g.host.Alarms.Set(alarmLimits, name, false, "")
	for ctx.Err() == nil {
		spec := g.Spec()
		none := vm.Spec{NICs: spec.NICs}
		plugged := replug(ctx, g, m)
		err := vm.Limit(ctx, m.Machine, none, spec)
		if ctx.Err() != nil || m.Dying(ctx, err) {
			return
		}
		if g.Spec().Limits != spec.Limits || g.Spec().Memory != spec.Memory { // its user was quicker
			err = vm.Limit(ctx, m.Machine, spec, g.Spec())
		}
		g.host.Alarms.Set(alarmLimits, name, err != nil, fmt.Sprintf("%s runs without its limits: %s", name, events.OneLine(fmt.Sprint(err))))
		if err != nil || !plugged {
			task.Pause(ctx, 5*time.Second)
			continue
		}
		for event, open := (vm.Event{}), true; event.Kind != vm.EventUnplugged; {
			select {
			case event, open = <-happens:
			case <-ctx.Done():
				return
			}
			if !open {
				return
			}
		}
	}
}

// replug gives the guest the devices that it lacks, and says whether it has all.
func replug(ctx context.Context, g *Guest, m *state.Machine) bool {
	for {
		if lacks, err := g.Pluggable(m).Lacks(ctx); len(lacks) == 0 || ctx.Err() != nil {
			return err == nil
		}
		if g.Op.TryLock() { // who has it may wait for the guest's end, and so for this goroutine
			break
		}
		task.Pause(ctx, time.Second/5)
	}
	defer g.Op.Unlock()
	lacks, err := g.Pluggable(m).Lacks(ctx)
	if len(lacks) > 0 {
		g.host.Journal.Seldom(events.Warning, "device-returned", g.Name(), fmt.Sprintf("%s lacks %s of its spec, and gets that again", g.Name(), strings.Join(lacks, " and ")))
		err = g.Protect.Plug(ctx, m, g.Spec())
	}
	return err == nil
}

// Refit has the guest's machine, or its replica, follow a spec that is about to be stored.
func Refit(ctx context.Context, g *Guest, old, spec vm.Spec) (err error) {
	switch m := g.Now().Machine; {
	case m != nil && records.OtherHardware(old, spec):
		err = g.Protect.Plug(ctx, m, spec)
	case m != nil && old.Limits != spec.Limits:
		if err = vm.Limit(ctx, m.Machine, old, spec); err != nil {
			_ = vm.Limit(ctx, m.Machine, spec, old) // it fails for the same reason, if at all
		}
	case len(old.Disks) != len(spec.Disks):
		err = g.Detach(ctx, g.host.Core)
	}
	if errors.Is(err, vm.ErrKept) {
		return api.Errorf(api.Conflict, "change %s: %v", old.Name, err).WithHint("It stays as it was. Free that in the guest, or stop the guest.")
	}
	if err != nil {
		return api.Errorf(api.Failed, "change %s: %v", old.Name, err)
	}
	return nil
}

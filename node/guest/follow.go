package guest

import (
	"context"
	"fmt"
	"time"

	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/vm"
)

// followEvents records what happens to a running guest, and ends one that
// panicked, so that the restart policy decides.
func (g *Guest) followEvents(ctx context.Context, m *state.Machine) {
	happens, cancel := m.Events()
	defer cancel()
	name, record := g.Name(), g.host.Journal.Record
	full := fullDisk{Guest: g, machine: m}
	defer func() {
		if !g.host.Protect.Ends() { // the next agent looks
			full.hears(ctx, vm.StateStopped)
		}
	}()
	if now, err := m.RunState(ctx); err == nil { // of an adopted guest
		full.hears(ctx, now)
		if now == vm.StatePanicked {
			(crashed{g}).panicked(ctx, m)
		}
	}
	for {
		var event vm.Event
		var open bool
		select {
		case event, open = <-happens:
		case <-full.look:
			full.writeAgain(ctx)
			continue
		case <-ctx.Done():
			return
		}
		if !open {
			return
		}
		m.Lately.Changed(time.Now())
		switch event.Kind {
		case vm.EventPanicked:
			(crashed{g}).panicked(ctx, m)
		case vm.EventRunState:
			full.hears(ctx, event.State)
		case vm.EventReset:
			g.host.Journal.Seldom(events.Info, "guest-reset", name, name+" reboots")
		case vm.EventShutdown:
			g.Protect.Void(ctx, "the guest shut itself down")
		case vm.EventMonitorLost:
			record(events.Alarm, "monitor-lost", name, fmt.Sprintf("%s runs, but its QEMU has stopped answering", name))
		}
	}
}

// panicked ends a guest whose kernel has given up.
func (g crashed) panicked(ctx context.Context, m *state.Machine) {
	name := g.Name()
	g.host.Journal.Record(events.Alarm, "guest-panicked", name, fmt.Sprintf("the kernel of %s crashed (panic); see `vmctl vm logs %s`", name, name))
	if g.Spec().Restart.Policy == vm.RestartNever {
		return // it stays for a look
	}
	if err := m.GiveUp(ctx, vm.ExitPanicked); err != nil {
		g.Log.Warn("cannot stop a guest after a kernel panic", "error", err)
	}
}

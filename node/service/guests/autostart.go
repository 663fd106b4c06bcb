package guests

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/vm/wait"
)

// Autostart starts this node's autostart guests, once per host boot. In maintenance mode it waits
// until maintenance ends. bootID identifies the host boot, so restarting only the agent starts
// nothing.
func (p *Power) Autostart(ctx context.Context, bootID string) {
	if p.Self.HostRebooted(bootID) {
		for p.Self.InMaintenance() && ctx.Err() == nil {
			wait.Sleep(ctx, time.Second)
		}
		for _, g := range inStartOrder(p.Guests.List()) {
			if ctx.Err() != nil { // the next agent starts the rest
				return
			}
			if err := p.autostart(ctx, g); err != nil {
				p.Journal.Record(events.Warning, "start-failed", g.Name(), fmt.Sprintf("cannot autostart %s: %v", g.Name(), err))
			}
		}
	}
	if err := p.Self.RecordAutostartDone(bootID); err != nil {
		p.Log.Warn("cannot record that autostart is complete; the next agent will repeat it", "error", err)
	}
}

func (p *Power) autostart(ctx context.Context, g *guest.Guest) error {
	g.BeginOperation()
	defer g.EndOperation()
	now := g.State()
	spec := now.Record().Spec
	if !spec.Autostart || spec.Recovery.Home != p.Node || !now.IsOwner() || now.Removed() || now.ShouldRun() {
		return nil
	}
	p.startMu.Lock()
	defer p.startMu.Unlock()
	if _, err := p.capacity.AdmitHere("start", spec, false); err != nil {
		return err
	}
	g.CancelBackgroundWork()
	if err := g.SetShouldRun(ctx, true); err != nil {
		return err
	}
	p.Journal.Record(events.Info, "autostart", spec.Name, spec.Name+" starts with its host")
	return nil
}

// inStartOrder sorts guests so that each follows its dependencies, and otherwise by descending
// priority. Dependencies must be started first, because a guest does not wait for a dependency
// whose desired state is still "stopped".
func inStartOrder(guests []*guest.Guest) (ordered []*guest.Guest) {
	slices.SortStableFunc(guests, func(a, b *guest.Guest) int {
		return cmp.Compare(b.Spec().Recovery.Priority, a.Spec().Recovery.Priority)
	})
	seen := map[string]bool{}
	var add func(*guest.Guest)
	add = func(g *guest.Guest) {
		if seen[g.ID] {
			return
		}
		seen[g.ID] = true
		after := g.Spec().Recovery.After
		for _, other := range guests {
			if len(after) > 0 && slices.Contains(after, other.Name()) {
				add(other)
			}
		}
		ordered = append(ordered, g)
	}
	for _, g := range guests {
		add(g)
	}
	return ordered
}

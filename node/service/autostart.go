package service

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/task"
)

// Autostart starts this node's autostart guests, once per host boot. In maintenance mode it waits
// until maintenance ends. bootID identifies the host boot, so restarting only the agent starts
// nothing.
func (c *GuestCommands) Autostart(ctx context.Context, bootID string) {
	if c.Self.HostRebooted(bootID) {
		for c.Self.InMaintenance() && ctx.Err() == nil {
			task.Sleep(ctx, time.Second)
		}
		for _, g := range inStartOrder(c.Guests.List()) {
			if ctx.Err() != nil { // the next agent starts the rest
				return
			}
			if err := c.autostart(ctx, g); err != nil {
				c.Journal.Record(events.Warning, "start-failed", g.Name(), fmt.Sprintf("cannot autostart %s: %v", g.Name(), err))
			}
		}
	}
	if err := c.Self.RecordAutostartDone(bootID); err != nil {
		c.Log.Warn("cannot record that autostart is complete; the next agent will repeat it", "error", err)
	}
}

func (c *GuestCommands) autostart(ctx context.Context, g *guest.Guest) error {
	g.OpLock.Lock()
	defer g.OpLock.Unlock()
	now := g.State()
	spec := now.Record().Spec
	if !spec.Autostart || spec.Recovery.Home != c.Node || !now.IsOwner() || now.Removed() || now.ShouldRun() {
		return nil
	}
	c.startMu.Lock()
	defer c.startMu.Unlock()
	if _, err := c.admitHere("start", spec, false); err != nil {
		return err
	}
	if err := g.SetShouldRun(ctx, true); err != nil {
		return err
	}
	c.Journal.Record(events.Info, "autostart", spec.Name, spec.Name+" starts with its host")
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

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

// Autostart has the guests of this node that are to start with their host want to run,
// once after each start of the host. In maintenance that waits until its end. boot tells
// one start of the host from the next: that of an agent alone changes nothing.
func (c *Commands) Autostart(ctx context.Context, boot string) {
	if c.Self.HostStarted(boot) {
		for c.Self.Maintenance() && ctx.Err() == nil {
			task.Pause(ctx, time.Second)
		}
		for _, g := range inOrder(c.Guests.List()) {
			if ctx.Err() != nil { // the next agent does the rest
				return
			}
			if err := c.autostart(ctx, g); err != nil {
				c.Journal.Record(events.Warning, "start-failed", g.Name(), fmt.Sprintf("%s does not start with its host: %v", g.Name(), err))
			}
		}
	}
	if err := c.Self.NoteHostStart(boot); err != nil {
		c.Log.Warn("cannot store that the guests were started with this host; the next agent does it again", "error", err)
	}
}

func (c *Commands) autostart(ctx context.Context, g *guest.Guest) error {
	g.Op.Lock()
	defer g.Op.Unlock()
	now := g.Now()
	spec := now.Record.Spec
	if !spec.Autostart || spec.Recovery.Home != c.Node || !now.Mine() || now.Gone || now.Wanted() {
		return nil
	}
	c.starts.Lock()
	defer c.starts.Unlock()
	if _, err := c.admitHere("start", spec, false); err != nil {
		return err
	}
	if err := g.SetRun(ctx, true); err != nil {
		return err
	}
	c.Journal.Record(events.Info, "autostart", spec.Name, spec.Name+" starts with its host")
	return nil
}

// inOrder has guests follow those that they start after, and else a higher priority come
// first: the planner lets none wait for one that nobody wants yet.
func inOrder(guests []*guest.Guest) (ordered []*guest.Guest) {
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

package service

import (
	"context"
	"fmt"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/task"
)

// Run moves guests while its user wants that, until ctx ends.
func (b *Balancing) Run(ctx context.Context) {
	c, window := b.Commands, b.Thresholds.Window
	watch := time.Second
	if window < leastHistory {
		watch = window
	}
	task.Every(ctx, min(window, time.Minute), func() {
		if other, paired := c.Members.Peer(); !paired || other.Name < c.Node || !b.auto() {
			return
		}
		advice, err := b.advise(ctx, watch)
		if err != nil && ctx.Err() == nil {
			c.Log.Warn("guests are not balanced this time", "error", err)
		}
		// The history may lack the minute that is under way, and one at its edge.
		if err != nil || advice.VM == "" || advice.Seconds < max(window/2, window-2*time.Minute).Seconds() || !b.auto() {
			return
		}
		if err := b.move(ctx, advice); err != nil && ctx.Err() == nil {
			c.Journal.Record(events.Warning, "balance-failed", advice.VM, events.OneLine(err.Error()))
		}
	})
}

// move notes the attempt first: one that fails, or ends the agent, is not made again each minute.
func (b *Balancing) move(ctx context.Context, advice api.Balance) error {
	if err := settings[time.Time](b, "tried").Set(advice.VM, new(time.Now())); err != nil {
		return fmt.Errorf("note that %s is to move: %w", advice.VM, err)
	}
	b.Commands.Journal.Record(events.Info, "balance-moves", advice.VM, fmt.Sprintf("%s goes to %s: %s", advice.VM, advice.To, advice.Reason))
	_, err := b.Agent.Migrate(ctx, advice.VM, api.MigrationOptions{TimeoutSeconds: time.Hour.Seconds()}, func(api.Migration) error { return nil })
	return err
}

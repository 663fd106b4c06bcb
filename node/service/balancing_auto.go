package service

import (
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/task"
)

// Run migrates guests to even out the load while automatic balancing is on, until ctx is done.
func (b *Balancer) Run(ctx context.Context) {
	c, window := b.Commands, b.Thresholds.Window
	sampleTime := time.Second
	if window < minHistoryWindow {
		sampleTime = window
	}
	task.Every(ctx, min(window, time.Minute), func() {
		if peers := c.ReachablePeers(); len(peers) == 0 || slices.Min(peers) < c.Node || !b.isAuto() {
			return
		}
		advice, err := b.advise(ctx, sampleTime)
		if err != nil && ctx.Err() == nil {
			c.Log.Warn("skipping this round of load balancing", "error", err)
		}
		// Migrate only if the load was measured over nearly the whole averaging window. The history
		// has one point per minute, so the window's first minute and the current minute may be
		// missing.
		if err != nil || advice.VM == "" || advice.Seconds < max(window/2, window-2*time.Minute).Seconds() || !b.isAuto() {
			return
		}
		if err := b.migrateAdvised(ctx, advice); err != nil && ctx.Err() == nil {
			c.Journal.Record(events.Warning, "balance-failed", advice.VM, events.JoinLines(err.Error()))
		}
	})
}

// migrateAdvised migrates the recommended guest. It records the attempt first, so that a migration
// that fails or crashes the agent is not repeated every minute.
func (b *Balancer) migrateAdvised(ctx context.Context, advice api.BalanceRecommendation) error {
	if err := sharedSettings[time.Time](b, "tried").Set(advice.VM, new(time.Now())); err != nil {
		return fmt.Errorf("record the migration attempt of %s: %w", advice.VM, err)
	}
	b.Commands.Journal.Record(events.Info, "balance-moves", advice.VM, fmt.Sprintf("migrating %s to %s: %s", advice.VM, advice.To, advice.Reason))
	options := api.MigrationOptions{TimeoutSeconds: time.Hour.Seconds()}
	if b.Commands.Members.IsGrown() { // the peer of a pair may be too old for the field
		options.To = advice.To
	}
	_, err := b.Agent.Migrate(ctx, advice.VM, options, func(api.Migration) error { return nil })
	return err
}

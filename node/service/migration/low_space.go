package migration

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm/specs"
)

const (
	spaceCheckInterval = 2 * time.Second
	spaceRetryDelay    = 5 * time.Minute
)

// RunSpaceEvacuation migrates protected guests out of nearly full pools, one at a time, until ctx is done. Once a write has
// failed, no checkpoint can be taken any more, and the guest could not move with its memory.
func (d *Drainer) RunSpaceEvacuation(ctx context.Context) {
	triedAt := map[string]time.Time{}
	task.Every(ctx, spaceCheckInterval, func() {
		for _, g := range d.Guests.ListInvolved() {
			if time.Since(triedAt[g.ID]) < spaceRetryDelay || !d.mayLeaveForSpace(g) || g.Space.PoolToLeave() == "" {
				continue
			}

			// Both nodes need fresh figures: this one to decide, and the partner to hold a failback.
			err := d.Peers.SyncIfReachable(ctx, d.Peers.PartnerOf(g.ID))
			pool := g.Space.PoolToLeave()
			if err == nil && pool != "" {
				d.migrateForSpace(ctx, g, pool)
				triedAt[g.ID] = time.Now()
			}
		}
	})
}

func (d *Drainer) mayLeaveForSpace(g *guest.Guest) bool {
	if !g.IsOwner() || !g.IsRunning() || !g.HasConfiguredProtection() || g.State().ReplicationPhase() != state.Synced {
		return false
	}
	if d.Guests.PlacementHold() != "" || isTiedToHost(g.Spec()) {
		return false
	}
	return !g.Activity().Uses(operation.Migrate.Uses()) && !d.Self.IsDown() && d.Peers.CheckAcceptsGuests(d.Peers.PartnerOf(g.ID)) == nil
}

// isTiedToHost reports whether a migration would cost a guest a host device or its connections.
func isTiedToHost(spec specs.Spec) bool {
	hasDevice := slices.ContainsFunc(spec.Devices, func(d specs.Device) bool { return d.Name != "" }) // the others are empty ports
	return hasDevice || slices.ContainsFunc(spec.NICs, func(n specs.NIC) bool { return n.Type != specs.NICBridge })
}

func (d *Drainer) migrateForSpace(ctx context.Context, g *guest.Guest, pool string) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	// A migration would keep a paused guest from continuing when there is space again.
	defer task.Start(ctx, func(ctx context.Context) {
		task.Every(ctx, spaceCheckInterval, func() {
			machine := g.State().Machine()
			if machine != nil && guest.OutOfSpaceDirsText(ctx, g, machine) != "" {
				cancel(errors.New("its pool has filled up meanwhile"))
			}
		})
	})()

	options := drainOptions
	options.To = d.Peers.PartnerOf(g.ID)
	options.KeepHome = true
	text := fmt.Sprintf("migrating %s to %s, because pool %s is nearly full on this node", g.Name(), options.To, pool)
	d.Journal.Record(events.Warning, "space-migration", g.Name(), text)

	_, err := d.migrator.migrateGuest(ctx, g, options, false, func(api.Migration) {})
	if err != nil && g.IsOwner() {
		text = fmt.Sprintf("%s stays in pool %s: %s", g.Name(), pool, migrationFailureReason(g.Name(), d.Node, err))
		d.Journal.Record(events.Warning, "space-migration-failed", g.Name(), text)
	}
}

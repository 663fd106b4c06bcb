package topology

import (
	"context"
	"fmt"
	"time"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/replication/mirror"
	"vmctl/node/service"
)

// PrepareDestination sends a protected guest to its replica, if it can.
func (t *grown) PrepareDestination(ctx context.Context, g *guest.Guest, options api.MigrationOptions, status *api.Migration, progress func(api.Migration)) error {
	t.Peers.SyncAll(ctx)
	g.CancelBackgroundResync()
	if !options.DryRun { // wait for a change of pair that began before the migration; later ones are refused
		g.AwaitOperation()
	}
	partner, isProtected := t.Peers.PartnerOf(g.ID), g.HasConfiguredProtection()
	if status.To = partner; options.To == partner || options.To == "" && isProtected && t.canSwitchOver(g) {
		return nil
	}
	r := t.requestFor(ctx, g, options.To)
	r.force, r.isMigration = options.Force && options.To != "", true
	choice, err := t.choosePartner(r, nil)
	if err != nil || choice.Host == partner {
		return err
	}
	isSeeded := needsSeed(g.State())
	if status.To, r.only = choice.Host, choice.Host; isProtected && g.IsRunning() {
		status.Warnings = []string{fmt.Sprintf("node %s has no replica of %s; at the end of the copy, the guest is unprotected %s", choice.Host, g.Name(), unprotectedUntil(g.Spec(), true))}
		if !isSeeded {
			status.Warnings = []string{fmt.Sprintf("node %s has no replica of %s, so the guest is unprotected while it is copied there", choice.Host, g.Name())}
		}
	}
	if options.DryRun {
		return nil
	}
	if isSeeded {
		if err := g.RefuseIf(ctx, "move the replica of", guest.DisksReserved); err != nil {
			return err
		}
		if err := t.seedDestination(ctx, g, options, status, progress); err != nil {
			return err
		}
		r = r.afterSeed(choice.Host)
	}
	g.BeginOperation()
	defer g.EndOperation()
	if _, err = t.changePartner(ctx, g, r, "it was migrated"); err != nil && options.To == "" && t.canSwitchOver(g) { // as when etcd is unavailable
		status.To, status.Warnings = partner, nil
		return nil
	}
	return err
}

// phaseSeeding names the time that a migration spends before its change of pair.
const phaseSeeding = "seeding"

// seedDestination copies the guest's disks to status.To. Clients see that as a part of the pre-copy phase.
func (t *grown) seedDestination(ctx context.Context, g *guest.Guest, options api.MigrationOptions, status *api.Migration, progress func(api.Migration)) error {
	if timeout := service.Seconds(options.TimeoutSeconds); timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, timeout, fmt.Errorf("it took longer than the timeout of %v", timeout))
		defer cancel()
	}
	began, update := time.Now(), *status
	update.Phase = string(migrate.PreCopy)
	err := t.seedPartner(ctx, g, status.To, options.MaxBandwidth, func(now mirror.State) {
		update.Progress, update.RemainingSeconds = min(now.ResyncProgress(), 0.99), now.ResyncTimeLeft(time.Now()).Seconds()
		progress(update)
	})
	status.Phases = []api.MigrationPhase{{Phase: phaseSeeding, Seconds: time.Since(began).Seconds()}}
	return err
}

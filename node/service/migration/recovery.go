package migration

import (
	"context"
	"fmt"
	"slices"

	"vmctl/node/guest"
	"vmctl/node/operation"
)

// AddRecoverers says how migrations are finalized, and how an interrupted drain continues.
func AddRecoverers(r guest.Recoverers, migrator *Migrator, drainer *Drainer) {
	guest.Register(r, operation.Migrate, guest.Recoverer[operation.MoveParams]{
		IsDue:     func(g *guest.Guest) bool { return needsFinalizing(g.State()) && !g.Activity().IsMigrating() },
		Recover:   migrator.recoverMigration,
		IsRoutine: true,
	})
	guest.RegisterOnHost(r, operation.Drain, guest.HostRecoverer[operation.NoParams]{IsDue: drainer.mayContinueDrain, Recover: drainer.continueDrain})
}

// recoverMigration finalizes a migration, whose commit point is the change of owner.
func (m *Migrator) recoverMigration(_ context.Context, g *guest.Guest, op operation.Stored[operation.MoveParams]) (isCompleted bool, _ error) {
	return op.Node != m.Node, m.finalize(g)
}

// mayContinueDrain reports whether another node answers, and this node's guests are as their users want them. A migration
// refuses a guest that is about to start.
func (d *Drainer) mayContinueDrain(operation.Stored[operation.NoParams]) bool {
	isUnsettled := func(g *guest.Guest) bool {
		now := g.State()
		isDueToStart := now.ShouldRun() && !now.IsRunning() && now.FailureReason() == ""
		return now.IsOwner() && (!now.HasLease() || now.MayBeStarting() || now.PendingFailover() != nil || isDueToStart || now.Record().Migration != nil)
	}
	return !d.Self.InMaintenance() || len(d.Peers.Reachable()) > 0 && !slices.ContainsFunc(d.Guests.ListInvolved(), isUnsettled)
}

// continueDrain completes a drain, whose commit point is the write of the maintenance flag.
func (d *Drainer) continueDrain(ctx context.Context, _ operation.Stored[operation.NoParams]) (isCompleted bool, _ error) {
	if !d.Self.InMaintenance() {
		return false, nil
	}
	report, err := d.Maintenance(ctx, true)
	if left := len(report.Stay) + len(report.Stopped); err == nil && left > 0 {
		err = fmt.Errorf("%w: %d of the node's guests could not be moved", guest.ErrGaveUp, left)
	}
	return true, err
}

package migration

import (
	"context"
	"errors"
	"os"

	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/vm/specs"
)

// needsFinalizing reports whether a migration has ended with this node as the owner, so that the
// guest's original protection level and run state can be restored. That includes a guest that fails
// to start, because the user cannot correct its spec before then. It excludes a frozen guest, whose
// QEMU does not respond.
func needsFinalizing(now state.State) bool {
	if now.Record().Migration == nil || !now.IsOwner() || now.PendingFailover() != nil || !now.HasLease() {
		return false
	}
	fails := !now.Starting() && (now.FailureReason() != "" || now.LocalState().GaveUp != "")
	return now.IsRunning() || !now.ShouldRun() || fails
}

// finalize ends a migration: it restores the guest's protection level and run state and clears the
// migration record.
func (m *Migrator) finalize(g *guest.Guest) error {
	// Once the migration is finalized, the source deletes an unprotected guest's disks, so the copy
	// here must be durable first. Flush before taking the step lock, so that other commands do not wait.
	before := g.State()
	if migration := before.Record().Migration; migration != nil && migration.From != m.Node && migration.Protection.Level == specs.ProtectNone {
		if err := flushDisks(g); err != nil {
			return err
		}
	}
	return g.Step(func() error { return m.finalizeEpoch(g, before.Epoch()) })
}

// finalizeEpoch does nothing if the guest has left the epoch in which its disks were flushed.
func (m *Migrator) finalizeEpoch(g *guest.Guest, epoch uint64) error {
	now := g.State()
	migration := now.Record().Migration
	if migration == nil || !now.IsOwner() || now.Removed() || now.Epoch() != epoch {
		return nil
	}
	if err := g.Primary.ClearSwitchoverRecord(); err != nil { // a crash may have left it without a transfer
		return err
	}
	if err := m.resumeAfterMigration(g, migration); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), service.RequestTimeout)
	defer cancel()
	unprotected := migration.Protection.Level == specs.ProtectNone
	if unprotected {
		if err := m.detachReplica(ctx, g, migration.From); err != nil {
			return err
		}
	}
	if err := service.ChangeLeaseLevel(ctx, g, g.Spec().Protection.Level, migration.Protection.Level); err != nil {
		return err
	}
	needsNoReplica := unprotected && g.State().LocalState().DiskFailure == ""
	return g.UpdateRecord(func(r *records.Guest) {
		r.Spec.Protection, r.Migration, r.NeedsNoReplica = migration.Protection, nil, needsNoReplica
		r.Operations = r.Operations.Without(operation.OfKind(operation.Migrate))
		if migration.From != m.Node && r.Spec.Recovery.Home == migration.From && !migration.KeepsHome {
			r.Spec.Recovery.Home = m.Node // the user moved the guest here, so it must not fail back to the source
		}
	})
}

// resumeAfterMigration unpauses a guest that was paused for its migration. It does nothing if the
// user has already unpaused the guest.
func (m *Migrator) resumeAfterMigration(g *guest.Guest, migration *records.Migration) error {
	now := g.State()
	if paused := now.Record().Paused; !migration.UnpauseAfter || paused == nil || !*paused || !now.IsRunning() {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), service.RequestTimeout)
	defer cancel()
	_, err := m.power.SetPaused(ctx, g, false)
	return err
}

// flushDisks syncs the guest's disk files to stable storage.
func flushDisks(g *guest.Guest) (err error) {
	for _, d := range g.Spec().LocalDisks() {
		file, failed := os.Open(g.DiskFile(d).Path)
		if failed == nil {
			failed = errors.Join(file.Sync(), file.Close())
		}
		err = errors.Join(err, failed)
	}
	return err
}

package migration

import (
	"context"
	"errors"
	"fmt"

	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/vm"
)

// Reserve stores the migration in the guest's record, and prepares the guest for the given kind of
// migration. The destination reserves space for the guest as long as that migration record exists.
func (j *migrationJob) Reserve(ctx context.Context, kind migrate.Kind) error {
	g := j.guest
	g.BeginOperation()
	defer g.EndOperation()
	if kind == migrate.KindOffline {
		if err := g.WaitForExitHandling(ctx); err != nil {
			return err
		}
	}
	now, withCheckpoints := g.State(), j.migrationSpec()
	if now.Removed() {
		return migrate.GuestRemovedError(j.status.VM)
	}
	if now.Record().Migration != nil {
		return api.Errorf(api.Conflict, "migrate %s: an earlier migration is being finalized", g.Name()).WithHint("Try again in a moment.")
	}
	if err := g.RefuseIf(ctx, "migrate", guest.DisksReserved); err != nil {
		return err
	}
	spec := now.Record().Spec
	record := &records.Migration{From: j.Node, Protection: spec.Protection, Draining: j.draining, ReservedBytes: j.diskBytes}
	if j.options.Protect {
		record.Protection = withCheckpoints.Protection
	}
	switch {
	case kind == migrate.KindOffline:
		return j.reserveOffline(record)
	case kind == migrate.KindPreCopy:
		spec = withCheckpoints
	case spec.Protection.Level == vm.ProtectNone: // post-copy needs only the disks replicated; a protected guest keeps its level
		spec.Protection.Level = vm.ProtectRestart
		spec = spec.WithDefaults(j.hardware.Host)
	}
	return j.reserveLive(ctx, spec, record)
}

// reserveLive gives a running guest the spec that it has during the migration, and stores record.
func (j *migrationJob) reserveLive(ctx context.Context, spec vm.Spec, record *records.Migration) error {
	if g := j.guest; record.Protection.Level == vm.ProtectRestart && spec.Protection.ResumesOnFailover() {
		if !g.Primary.WithholdsFailover(records.Guest{Spec: spec, Migration: record}) {
			record.KeepsMirrors = len(spec.LocalDisks()) > 0
		} else if err := g.OutdatePeerReplica(ctx, j.core); err != nil { // the new level would let the peer resume a round of an earlier migration
			return err
		}
	}
	return service.StoreWithLevel(ctx, j.guest, spec.Protection.Level, func(r *records.Guest) { r.Spec, r.NeedsNoReplica, r.Migration = spec, false, record })
}

// reserveOffline keeps the guest stopped during the migration, and stores record.
func (j *migrationJob) reserveOffline(record *records.Migration) error {
	g := j.guest
	if !g.TryBlockStarts() {
		return errStillStarting(g)
	}
	err := g.UpdateRecord(func(r *records.Guest) { r.NeedsNoReplica, r.Migration = false, record })
	if err != nil {
		j.AllowStart()
	}
	return err
}

// migrationSpec returns the guest's spec during the migration, with checkpoints enabled.
func (j *migrationJob) migrationSpec() vm.Spec {
	spec := j.guest.Spec()
	if !spec.Protection.ResumesOnFailover() {
		spec.Protection.Level = vm.ProtectResume
		spec = spec.WithDefaults(j.hardware.Host)
	}
	return spec
}

// CheckCapacity returns an error if the destination cannot provide the capacity that it reserved
// for the guest.
func (j *migrationJob) CheckCapacity(ctx context.Context) error {
	if err := j.Peers.SyncWith(ctx, j.status.To); err != nil {
		return fmt.Errorf("node %s does not answer: %w", j.status.To, err)
	}
	if peerInfo := j.Peers.Info(j.status.To); peerInfo.OvercommittedBytes > 0 && j.diskBytes > 0 {
		return fmt.Errorf("its disks need %v, but node %s has reserved its free space for other guests and is short by %v", vm.Size(j.diskBytes), j.status.To, vm.Size(peerInfo.OvercommittedBytes))
	}
	if !j.guest.IsRunning() {
		return nil
	}
	if _, err := j.capacity.Input().CheckFailoverCapacity("migrate", j.migrationSpec(), j.options.Force); err != nil {
		return errors.New(migrationFailureReason(j.status.VM, j.Node, err))
	}
	return nil
}

// Release restores the protection level and run state that the guest had before the migration. That
// also frees the capacity that the destination reserved for the guest.
func (j *migrationJob) Release() error { return j.finalize(j.guest) }

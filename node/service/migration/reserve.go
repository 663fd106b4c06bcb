package migration

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"vmctl/migrate"
	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/storage"
	"vmctl/node/state"
	"vmctl/vm/hostdev"
	"vmctl/vm/specs"
)

// Reserve stores the migration in the guest's record, and prepares the guest for the given kind of
// migration. The destination reserves space for the guest as long as that migration record exists.
func (j *migrationJob) Reserve(ctx context.Context, kind migrate.Kind) error {
	needs := operation.Migrate.UsesOnceStored()
	if kind == migrate.KindOffline {
		needs |= operation.Power
	}
	if err := j.op.Claim(ctx, "migrate", needs); err != nil {
		return err
	}

	if kind != migrate.KindOffline { // its cause may be gone, and otherwise the next attempt of the resync reports it again
		j.guest.SetResyncFailure("")
	}
	return j.op.Step(ctx, func() error { return j.storeMigration(ctx, kind) })
}

func (j *migrationJob) storeMigration(ctx context.Context, kind migrate.Kind) error {
	g := j.guest
	if kind == migrate.KindOffline {
		if err := g.WaitForExitHandling(ctx); err != nil {
			return err
		}
	}
	now := g.State()
	withCheckpoints, _ := j.migrationSpec() // Check has reported the warnings
	if now.Removed() {
		return migrate.GuestRemovedError(j.status.VM)
	}
	spec := now.Record().Spec
	record := &records.Migration{From: j.Node, Protection: spec.Protection, KeepsHome: j.draining || j.options.KeepHome, ReservedBytes: j.diskBytes}
	if j.options.Protect {
		record.Protection = withCheckpoints.Protection
	}
	switch {
	case kind == migrate.KindOffline:
		return j.reserveOffline(record)
	case kind == migrate.KindPreCopy:
		spec = withCheckpoints
	case spec.Protection.Level == specs.ProtectNone: // post-copy needs only the disks replicated; a protected guest keeps its level
		spec.Protection.Level = specs.ProtectRestart
		spec = spec.WithDefaults(j.hardware.Host)
	}
	return j.reserveLive(ctx, spec, record)
}

// reserveLive gives a running guest the spec that it has during the migration, and stores record.
func (j *migrationJob) reserveLive(ctx context.Context, spec specs.Spec, record *records.Migration) error {
	if record.Protection.Level == specs.ProtectRestart && spec.Protection.ResumesOnFailover() {
		record.KeepsMirrors = len(spec.LocalDisks()) > 0
	}
	return service.StoreWithLevel(ctx, j.guest, spec.Protection.Level, func(r *records.Guest) {
		r.Spec, r.NeedsNoReplica, r.Migration = spec, false, record
		j.op.AddTo(r)
	})
}

// reserveOffline keeps the guest stopped during the migration, and stores record.
func (j *migrationJob) reserveOffline(record *records.Migration) error {
	g := j.guest
	if !g.BeginOfflineMigration() {
		return errStillStarting(g)
	}
	err := g.UpdateRecord(func(r *records.Guest) {
		r.NeedsNoReplica, r.Migration = false, record
		j.op.AddTo(r)
	})
	if err != nil {
		j.AllowStart()
	}
	return err
}

// migrationSpec returns the guest's spec during the migration, with checkpoints enabled.
func (j *migrationJob) migrationSpec() (_ specs.Spec, warnings []string) {
	spec := j.guest.Spec()
	if spec.Protection.ResumesOnFailover() {
		return spec, nil
	}

	spec.Protection.Level = specs.ProtectResume
	spec = spec.WithDefaults(j.hardware.Host)
	if j.options.Protect { // the guest keeps this level, so a failover may resume these checkpoints
		return j.hardware.WithDurableIfPossible(spec)
	}
	return spec, nil
}

// CheckCapacity returns an error if the destination cannot provide the capacity that it reserved
// for the guest.
func (j *migrationJob) CheckCapacity(ctx context.Context) error {
	if err := j.Peers.SyncWith(ctx, j.status.To); err != nil {
		return fmt.Errorf("node %s does not answer: %w", j.status.To, err)
	}
	if info := j.Peers.Info(j.status.To); info.OvercommittedBytes > 0 && j.diskBytes > 0 {
		return fmt.Errorf("its disks need %v, but node %s has reserved its free space for other guests and is short by %v",
			specs.Size(j.diskBytes), j.status.To, specs.Size(info.OvercommittedBytes))
	}
	if !j.guest.IsRunning() {
		return nil
	}
	spec, _ := j.migrationSpec()
	if _, err := j.capacity.Input().CheckFailoverCapacity("migrate", spec, j.options.Force); err != nil {
		return errors.New(migrationFailureReason(j.status.VM, j.Node, err))
	}
	return nil
}

// Release restores the protection level and run state that the guest had before the migration. That
// also frees the capacity that the destination reserved for the guest.
func (j *migrationJob) Release() error { return j.finalize(j.guest) }

// Check returns one error that lists all the problems that would keep the guest from running on the
// destination. It implements migrate.CapacityReserver.
func (j *migrationJob) Check(ctx context.Context) (warnings []string, _ error) {
	awaitLeftoverCheck(ctx, j.guest)
	options, name, now := j.options, j.guest.Name(), j.guest.State()
	if !now.IsRunning() && (now.MayBeStarting() || now.ShouldRun()) {
		return nil, errStillStarting(j.guest)
	}

	spec := now.Record().Spec
	if spec.HasDevice(hostdev.PCI) && (now.IsRunning() || options.Protect) {
		return nil, api.Errorf(api.Conflict, "migrate %s: %s", name, specs.WhyPCIRulesOutMemoryCapture).
			WithHint("Stop the guest, and migrate it without --protect.")
	}

	withCheckpoints, notDurable := j.migrationSpec()
	mv := move{
		spec: withCheckpoints, keepsMemory: true, checkCopy: j.checkCopy,
		isDryRun: options.DryRun, isForced: options.Force, isUrgent: j.isUrgent,
	}
	warnings, err := j.admitMove(ctx, j.guest, mv)
	warnings = append(warnings, notDurable...)

	if now.IsRunning() && slices.ContainsFunc(spec.NICs, func(n specs.NIC) bool { return n.Type == specs.NICUser }) {
		warnings = append(warnings,
			fmt.Sprintf("connections of %s through --nic user do not survive the migration: they use the address of node %s", name, j.Node))
	}
	return warnings, err
}

// checkCopy has the checks that only a move with a copy needs.
func (j *migrationJob) checkCopy(ctx context.Context, found *findings) {
	if j.options.Protect && j.guest.Spec().HasSharedDisks() {
		found.add(errors.New("--protect means protection resume, which shared disks rule out"), false)
	}

	problem := j.checkDiskSpace(ctx)
	if problem != "" {
		found.add(errors.New(problem), false)
	}
}

// checkDiskSpace returns why the disks of a guest without a replica do not fit on the destination,
// or "". It also sets diskBytes, which the destination reserves in its state directory.
func (j *migrationJob) checkDiskSpace(ctx context.Context) string {
	if j.guest.Spec().Protection.Level != specs.ProtectNone {
		return ""
	}
	needed, spaces := map[string]int64{}, map[string]admission.FreeDiskSpace{}
	for _, d := range j.guest.Spec().LocalDisks() {
		info, err := j.guest.Images.InspectDisk(ctx, d)
		if err != nil {
			return err.Error()
		}
		space, pool, err := j.storage.ReplicaSpace(j.status.To, d.PoolForCopy(j.storage.PoolOf(j.guest.DiskFile(d).Path)))
		if err != nil {
			return api.AsError(err).Message
		}
		needed[pool], spaces[pool] = needed[pool]+info.ActualSize, space
	}
	j.diskBytes = needed[specs.LocalPool]
	for _, pool := range slices.Sorted(maps.Keys(needed)) {
		if space := spaces[pool]; needed[pool] > space.Free {
			return fmt.Sprintf("its disks need %v, but %s has only %v free",
				specs.Size(needed[pool]), storage.PoolLabel(pool, "node "+j.status.To), specs.Size(space.Free))
		}
	}
	return ""
}

func errStillStarting(g *guest.Guest) error {
	return api.Errorf(api.Conflict, "migrate %s: it is due to start, but is not running yet", g.Name()).
		WithHint("Try again when it runs, or stop it first with `vmctl vm stop %s`.", g.Name())
}

// awaitLeftoverCheck waits briefly for the first look at a guest's process. Until then, a new guest counts as starting.
func awaitLeftoverCheck(ctx context.Context, g *guest.Guest) {
	ctx, cancel := context.WithTimeout(ctx, service.RequestTimeout)
	defer cancel()
	_ = g.Await(ctx, (*state.State).CheckedForLeftoverQEMU) // the caller refuses a guest that is not checked
}

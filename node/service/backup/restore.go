package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/service"
	"vmctl/node/service/guests"
	"vmctl/node/service/snapshots"
)

// Restorer restores guests from their backups.
type Restorer struct {
	service.Base
	targets  *Targets
	instant  *InstantRestorer
	restorer *snapshots.Restorer
	cloner   *snapshots.Cloner
	power    *guests.Power
}

// NewRestorer returns a Restorer.
func NewRestorer(targets *Targets, instant *InstantRestorer, restorer *snapshots.Restorer, cloner *snapshots.Cloner,
	power *guests.Power,
) *Restorer {
	return &Restorer{Base: targets.Base, targets: targets, instant: instant, restorer: restorer, cloner: cloner, power: power}
}

// RestoreBackup restores a guest from a backup or, if o.As is set, creates a new guest from the
// backup. Data that is already on this node, for example from an interrupted attempt, is not
// transferred again.
func (rs *Restorer) RestoreBackup(ctx context.Context, guestName string, o api.BackupRestoreOptions,
	progress func(api.BackupProgress),
) (work api.BackupProgress, err error) {
	if o.Instant && o.AcceptLoss {
		return work, api.Errorf(api.Usage, "an instant restore cannot accept losses in advance").
			WithHint("Omit --accept-loss, and then run `vmctl backup finish VM --accept-loss`.")
	}
	found, warnings, err := rs.targets.selectWithWarnings(ctx, guestName, o)
	if err != nil {
		return work, err
	}
	err = rs.Guests.WaitForCleanup(ctx, found.VM) // another node may have just removed the guest
	if err != nil {
		return work, err
	}

	found = rs.targets.withCurrentName(found)
	if o.ID == "" {
		if err := rs.targets.checkNoNewerAbsent(ctx, found, o.Place); err != nil {
			return work, err
		}
		if err := rs.targets.checkNotSuspect(ctx, found, o.Place); err != nil {
			return work, err
		}
	}
	warnings = append(warnings, suspectWarnings([]storedBackup{found})...)
	if o.ID == "" && o.Origin == "" {
		if err := rs.targets.checkNoStandIn(ctx, found, o.Place); err != nil {
			return work, err
		}
	}

	release := rs.targets.downloads.hold(found.VM)
	defer func() { release(err) }()

	staysStopped := !o.Start && o.As == "" && rs.mayStartTwin(ctx, found)
	if staysStopped && o.Instant {
		return work, api.Errorf(api.Unsafe, "instant restore of %s: its original may still run in another cluster", found.Spec.Name).
			WithHint("Make sure that it does not, and add --start.")
	}
	if staysStopped {
		warnings = append(warnings, snapshots.StaysStoppedWarning(found.Spec, found.Memory && !o.NoMemory, "restore it again with --start")...)
		o.NoMemory = true
	}

	o = withStartIfResized(found, o)
	if err := cmp.Or(rs.checkRestoreName(found, o.As), rs.checkRestoreCanStart(found, o), rs.checkUnlocked(ctx, found, o)); err != nil {
		return work, err
	}
	if o.As == "" && rs.Guests.Get(found.VM) != nil {
		return rs.restoreAndRecord(ctx, found, o, false, warnings, progress)
	}

	name := cmp.Or(o.As, found.Spec.Name)
	if err := rs.cloner.CheckHostLabels(name, found.Spec, o.Force); err != nil {
		return work, err
	}
	err = rs.Guests.DoCreation(ctx, operation.Create, name, func(ctx context.Context, op *guest.Creation) error {
		op.Params.Starts, op.Params.Force = o.Start, o.Force
		op.HoldsAutostart = staysStopped
		op.Params.Target, op.Params.Backup = found.target.Name, found.ID
		if o.As == "" {
			op.Params.FormerName = found.Spec.Name
		}
		work, err = rs.restoreAndRecord(ctx, found, o, true, warnings, progress)
		return err
	})
	return work, err
}

// mayStartTwin reports whether a restore could start a guest that runs in another cluster. No lease keeps the two apart.
func (rs *Restorer) mayStartTwin(ctx context.Context, found storedBackup) bool {
	g := rs.Guests.Get(found.VM)
	if g != nil && g.ShouldRun() {
		return false
	}
	if found.foreign || rs.targets.isRestoredElsewhere(ctx, found) {
		return true
	}

	status, err := rs.targets.catalog.guestStatus(found.VM, found.target.Name)
	return g == nil && (err != nil || status.LastID == "") // a standalone node keeps its origin when it loses its database
}

// restoreAndRecord restores a backup that has passed its checks, and records the result in the schedules and in the target.
func (rs *Restorer) restoreAndRecord(ctx context.Context, found storedBackup, o api.BackupRestoreOptions, creates bool, warnings []string,
	progress func(api.BackupProgress),
) (work api.BackupProgress, err error) {
	if creates && o.As == "" {
		more, err := rs.targets.gateIfReplicated(ctx, found)
		if err != nil {
			return work, err
		}
		warnings = append(warnings, more...)
	}
	work, err = rs.restore(ctx, found, o, func(update api.BackupProgress) {
		update.Warnings = slices.Concat(update.Warnings, warnings) // the user must have them before the guest starts
		progress(update)
	})
	// A newly created guest needs its backup schedule even if it failed to start.
	if g, lookupErr := rs.Guests.Lookup(cmp.Or(o.As, found.Spec.Name)); creates && lookupErr == nil {
		more, failed := rs.targets.reschedule(ctx, found, g.ID, g.Name(), o.As != "")
		if warnings = append(warnings, more...); failed != nil {
			warnings = append(warnings, fmt.Sprintf("%s may have no backup schedule: %s", g.Name(), oneLine(failed)))
		}
	}
	if g, lookupErr := rs.Guests.Lookup(found.Spec.Name); o.As == "" && lookupErr == nil && (creates || err == nil) {
		warnings = append(warnings, rs.targets.markRestored(context.WithoutCancel(ctx), found, g.ID)...)
	}
	work.Warnings = append(work.Warnings, warnings...)
	return work, err
}

// AddRecoverer says how an interrupted creation is completed. That is done here, because the guest may come from a backup.
func (rs *Restorer) AddRecoverer(r guest.Recoverers) {
	guest.Register(r, operation.Create, guest.Recoverer[operation.CreationParams]{Recover: rs.recoverCreation})
}

func (rs *Restorer) recoverCreation(ctx context.Context, g *guest.Guest, op operation.Stored[operation.CreationParams]) (isCompleted bool, _ error) {
	isCompleted, err := rs.cloner.CompleteCreation(ctx, g, op)
	if op.Params.Backup == "" {
		return isCompleted, err
	}

	failure := rs.recoverSchedule(ctx, g, op.Params)
	if failure != nil {
		err = errors.Join(err, fmt.Errorf("%w: it may have no backup schedule: %w", guest.ErrGaveUp, failure))
	}
	return isCompleted, err
}

// recoverSchedule gives a new guest the schedule of the backup that it was created from.
func (rs *Restorer) recoverSchedule(ctx context.Context, g *guest.Guest, creation operation.CreationParams) error {
	list, _, err := rs.targets.listTargets(ctx, creation.Target)
	i := slices.IndexFunc(list, func(b storedBackup) bool { return b.ID == creation.Backup })
	if i < 0 {
		return cmp.Or(err, fmt.Errorf("target %s does not list its backup", creation.Target))
	}

	_, err = rs.targets.reschedule(ctx, list[i], g.ID, g.Name(), creation.FormerName == "")
	if creation.FormerName != "" {
		rs.targets.markRestored(ctx, list[i], g.ID)
	}
	return err
}

func (rs *Restorer) restore(ctx context.Context, found storedBackup, o api.BackupRestoreOptions,
	progress func(api.BackupProgress),
) (work api.BackupProgress, err error) {
	if err := rs.checkFit(ctx, found, o); err != nil {
		return work, err
	}
	if o.Instant {
		return rs.instant.restoreInstant(ctx, found, o, progress)
	}
	view := found.view()
	work = api.BackupProgress{Place: found.target.Name, Backup: &view}
	work.SnapshotProgress = api.SnapshotProgress{VM: found.Spec.Name, Snapshot: found.Name, Phase: api.BackupCopying, TotalBytes: found.Bytes}
	progress(work)
	snap, lost, err := rs.targets.fetchOrSalvage(ctx, found, o, func(read int64) {
		update := work
		update.DoneBytes, update.Progress = read, float64(read)/float64(max(found.Bytes, 1))
		progress(update)
	})
	if err != nil {
		return work, targetError("download the backup of "+found.Spec.Name+" from "+found.target.Name, err)
	}
	if err := rs.checkFit(ctx, found, o); err != nil { // the download has taken time and space
		return work, err
	}
	defer func() { work.Lost = lost }()
	snapshotProgress := func(s api.SnapshotProgress) { work.SnapshotProgress = s; progress(work) }
	// A backup is the remedy for a drive that has damaged blocks unnoticed, so none counts as unchanged.
	restore := api.RestoreOptions{DiscardCurrent: o.DiscardCurrent, NoMemory: o.NoMemory, Force: o.Force, GuestSize: o.GuestSize, Full: true}
	g := rs.Guests.Get(found.VM)
	switch {
	case o.As != "":
		clone := api.CloneOptions{Name: o.As, Start: o.Start, Force: o.Force, GuestSize: o.GuestSize, AllowUnencrypted: o.AllowUnencrypted}
		work.SnapshotProgress, err = rs.cloner.CloneSnapshot(ctx, found.VM, snap.ID, clone, snapshotProgress)
		return work, err
	case g == nil:
		work.SnapshotProgress, err = rs.cloner.RecreateDeletedGuest(ctx, snap.ID, found.Spec.Name, restore, snapshotProgress)
	default:
		work.SnapshotProgress, err = rs.restorer.RestoreSnapshot(ctx, found.VM, snap.ID, restore, snapshotProgress)
	}
	if err != nil || !o.Start {
		return work, err
	}
	if g == nil {
		g, err = rs.Guests.Lookup(found.Spec.Name)
	}
	if err == nil && !g.ShouldRun() {
		_, err = rs.power.Act(ctx, g.ID, api.Start, api.LifecycleOptions{Force: o.Force})
	}
	if err != nil {
		return work, snapshots.NotStartedError(found.Spec.Name, err)
	}
	return work, nil
}

// checkRestoreName fails if the restored guest's name is invalid or in use. It runs before the
// download, which may take hours.
func (rs *Restorer) checkRestoreName(found storedBackup, as string) error {
	if as != "" {
		return rs.cloner.CheckNewGuestName(as)
	}
	if other, err := rs.Guests.Lookup(found.Spec.Name); err == nil && rs.Guests.Get(found.VM) == nil {
		return api.Errorf(api.Conflict, "restore %s: another guest has that name, with UUID %s", found.Spec.Name, other.ID).
			WithHint("Restore under a new name with --as NAME.")
	}
	return nil
}

// checkUnlocked refuses to overwrite a locked guest, before anything is downloaded.
func (rs *Restorer) checkUnlocked(ctx context.Context, found storedBackup, o api.BackupRestoreOptions) error {
	g := rs.Guests.Get(found.VM)
	if g == nil || o.As != "" {
		return nil
	}
	return g.RefuseIf(ctx, "restore", guest.Locked)
}

// checkRestoreCanStart refuses to start a template, before anything is downloaded or overwritten.
func (rs *Restorer) checkRestoreCanStart(found storedBackup, o api.BackupRestoreOptions) error {
	template := found.Spec.Template
	if g := rs.Guests.Get(found.VM); g != nil { // a restore keeps the current setting
		template = g.Spec().Template
	}
	if template && o.As == "" && (o.Start || o.Instant) {
		return api.Errorf(api.Conflict, "restore %s: it is a template, which cannot be started", found.Spec.Name).
			WithHint("Nothing was changed. Omit --start and --instant, or restore to a new guest with --as NAME.")
	}
	return nil
}

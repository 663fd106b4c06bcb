package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"vmctl/node/api"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// RestoreBackup restores a guest from a backup or, if o.As is set, creates a new guest from the
// backup. Data that is already on this node, for example from an interrupted attempt, is not
// transferred again.
func (b *Manager) RestoreBackup(ctx context.Context, guestName string, o api.BackupRestoreOptions, progress func(api.BackupProgress)) (work api.BackupProgress, err error) {
	found, warnings, err := b.selectWithWarnings(ctx, guestName, o)
	if err != nil {
		return work, err
	}
	found = b.withCurrentName(found)
	if err := cmp.Or(b.checkRestoreName(found, o.As), b.checkRestoreCanStart(found, o)); err != nil {
		return work, err
	}
	creates := o.As != "" || b.Guests.Get(found.VM) == nil
	work, err = b.restore(ctx, found, o, progress)
	// A newly created guest needs its backup schedule even if it failed to start.
	if g, lookupErr := b.Guests.Lookup(cmp.Or(o.As, found.Spec.Name)); creates && lookupErr == nil {
		more, failed := b.reschedule(ctx, found, g.ID, g.Name(), o.As != "")
		if warnings = append(warnings, more...); failed != nil {
			warnings = append(warnings, fmt.Sprintf("%s may have no backup schedule: %s", g.Name(), oneLine(failed)))
		}
	}
	work.Warnings = append(work.Warnings, warnings...)
	return work, err
}

func (b *Manager) restore(ctx context.Context, found storedBackup, o api.BackupRestoreOptions, progress func(api.BackupProgress)) (work api.BackupProgress, err error) {
	if o.As == "" || o.Start || o.Instant {
		if err := b.hardware.CheckHostNetwork("restore "+found.Spec.Name, found.Spec, o.Force); err != nil {
			return work, err
		}
	}
	if o.Instant {
		return b.restoreInstant(ctx, found, o, progress)
	}
	view := found.view()
	work = api.BackupProgress{Place: found.target.Name, Backup: &view}
	work.SnapshotWork = api.SnapshotProgress{VM: found.Spec.Name, Snapshot: found.Name, Phase: api.BackupCopying, TotalBytes: found.Bytes}
	progress(work)
	snap, err := b.fetch(ctx, found, func(read int64) {
		update := work
		update.DoneBytes, update.Progress = read, float64(read)/float64(max(found.Bytes, 1))
		progress(update)
	})
	if err != nil {
		return work, targetError("download the backup of "+found.Spec.Name+" from "+found.target.Name, err)
	}
	snapshotProgress := func(s api.SnapshotProgress) { work.SnapshotWork = s; progress(work) }
	restore := api.RestoreOptions{DiscardCurrent: o.DiscardCurrent, NoMemory: o.NoMemory, Force: o.Force}
	g := b.Guests.Get(found.VM)
	switch {
	case o.As != "":
		work.SnapshotWork, err = b.Snapshots.CloneSnapshot(ctx, found.VM, snap.ID, api.CloneOptions{Name: o.As, Start: o.Start, Force: o.Force}, snapshotProgress)
		return work, err
	case g == nil:
		work.SnapshotWork, err = b.Snapshots.RecreateDeletedGuest(ctx, snap.ID, found.Spec.Name, restore, snapshotProgress)
	default:
		work.SnapshotWork, err = b.Snapshots.RestoreSnapshot(ctx, found.VM, snap.ID, restore, snapshotProgress)
	}
	if err != nil || !o.Start {
		return work, err
	}
	if g == nil {
		g, err = b.Guests.Lookup(found.Spec.Name)
	}
	if err == nil && !g.ShouldRun() {
		_, err = b.power.Act(ctx, g.ID, api.Start, api.LifecycleOptions{Force: o.Force})
	}
	if err != nil {
		return work, notStartedError(found.Spec.Name, err)
	}
	return work, nil
}

// checkRestoreName fails if the restored guest's name is invalid or in use. It runs before the
// download, which may take hours.
func (b *Manager) checkRestoreName(found storedBackup, as string) error {
	if as != "" {
		return b.Snapshots.CheckNewGuestName(as)
	}
	if other, err := b.Guests.Lookup(found.Spec.Name); err == nil && b.Guests.Get(found.VM) == nil {
		return api.Errorf(api.Conflict, "restore %s: another guest has that name, with UUID %s", found.Spec.Name, other.ID).WithHint("Restore under a new name with --as NAME.")
	}
	return nil
}

// withCurrentName gives a backup the name by which the user knows its guest now.
func (b *Manager) withCurrentName(found storedBackup) storedBackup {
	found.Spec.Name = currentName(b.Guests.Get(found.VM), cmp.Or(b.remover.RemovedGuestNames()[found.VM], found.Spec.Name))
	return found
}

// checkRestoreCanStart refuses to start a template, before anything is downloaded or overwritten.
func (b *Manager) checkRestoreCanStart(found storedBackup, o api.BackupRestoreOptions) error {
	template := found.Spec.Template
	if g := b.Guests.Get(found.VM); g != nil { // a restore keeps the current setting
		template = g.Spec().Template
	}
	if template && o.As == "" && (o.Start || o.Instant) {
		return api.Errorf(api.Conflict, "restore %s: it is a template, which cannot be started", found.Spec.Name).
			WithHint("Nothing was changed. Omit --start and --instant, or restore to a new guest with --as NAME.")
	}
	return nil
}

// fetch copies a backup into the local snapshot store and verifies it. The copy reuses blocks that
// the store already has. If any of those are damaged, fetch repairs them from the backup target.
func (b *Manager) fetch(ctx context.Context, found storedBackup, progress func(read int64)) (snap snapshot.Snapshot, err error) {
	local, err := b.Snapshots.LocalStore.Open(ctx)
	if err != nil {
		return snap, err
	}
	if snap, err = download(ctx, b, found, local, progress); err != nil {
		return snap, err
	}
	if _, err = local.VerifyWithProgress(ctx, snap.Key, progress); !errors.Is(err, repository.ErrDamaged) {
		return snap, err
	}
	if err := local.Repair(ctx, found.store); err != nil {
		return snap, err
	}
	return download(ctx, b, found, local, progress) // copy again, in case the local snapshot record was damaged
}

// download copies a backup into the local store, unless the store already has the snapshot.
func download(ctx context.Context, b *Manager, found storedBackup, to *snapshot.Store, progress func(read int64)) (snapshot.Snapshot, error) {
	if snap, err := b.findLocalSnapshot(ctx, found.ID); err == nil {
		return snap.Snapshot, nil
	}
	unlock, err := b.locks.lockTarget(ctx, found.target.Name)
	if err != nil {
		return snapshot.Snapshot{}, err
	}
	defer unlock()
	ctx, advance := withStallTimeout(ctx)
	defer advance(-1)
	return found.store.Copy(ctx, found.Snapshot, to, func(read int64) { advance(read); progress(read) })
}

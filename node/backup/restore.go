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

// RestoreBackup implements api.BackupKeeper. Data that is already on this node, for example from an
// interrupted attempt, is not transferred again.
func (b *Backups) RestoreBackup(ctx context.Context, name string, o api.BackupRestoreOptions, tell func(api.BackupWork)) (work api.BackupWork, err error) {
	found, warnings, err := b.chooseAndWarn(ctx, name, o)
	if err != nil {
		return work, err
	}
	if err := b.isFree(found, o.As); err != nil {
		return work, err
	}
	creates := o.As != "" || b.Commands.Guests.Get(found.VM) == nil
	work, err = b.restore(ctx, found, o, tell)
	// A newly created guest needs its backup schedule even if it failed to start.
	if g, absent := b.Commands.Guests.Named(cmp.Or(o.As, found.Spec.Name)); creates && absent == nil {
		more, failed := b.reschedule(ctx, found, g.ID, g.Name(), o.As != "")
		if warnings = append(warnings, more...); failed != nil {
			warnings = append(warnings, fmt.Sprintf("%s may have no backup schedule: %s", g.Name(), oneLine(failed)))
		}
	}
	work.Warnings = append(work.Warnings, warnings...)
	return work, err
}

func (b *Backups) restore(ctx context.Context, found there, o api.BackupRestoreOptions, tell func(api.BackupWork)) (work api.BackupWork, err error) {
	if o.As == "" || o.Start || o.Instant {
		if err := b.Commands.Equipped("restore "+found.Spec.Name, found.Spec, o.Force); err != nil {
			return work, err
		}
	}
	if o.Instant {
		return b.restoreAtOnce(ctx, found, o, tell)
	}
	view := found.view()
	work = api.BackupWork{Place: found.place.Name, Backup: &view}
	work.SnapshotWork = api.SnapshotWork{VM: found.Spec.Name, Snapshot: found.Name, Phase: api.BackupCopying, TotalBytes: found.Bytes}
	tell(work)
	one, err := b.fetch(ctx, found, func(read int64) {
		now := work
		now.DoneBytes, now.Progress = read, float64(read)/float64(max(found.Bytes, 1))
		tell(now)
	})
	if err != nil {
		return work, explain("bring the backup of "+found.Spec.Name+" here from "+found.place.Name, err)
	}
	said := func(s api.SnapshotWork) { work.SnapshotWork = s; tell(work) }
	restore := api.RestoreOptions{DiscardCurrent: o.DiscardCurrent, NoMemory: o.NoMemory, Force: o.Force}
	g := b.Commands.Guests.Get(found.VM)
	switch {
	case o.As != "":
		work.SnapshotWork, err = b.Snapshots.CloneSnapshot(ctx, found.VM, one.ID, api.CloneOptions{Name: o.As, Start: o.Start, Force: o.Force}, said)
		return work, err
	case g == nil:
		work.SnapshotWork, err = b.Snapshots.Revive(ctx, one.ID, restore, said)
	default:
		work.SnapshotWork, err = b.Snapshots.RestoreSnapshot(ctx, found.VM, one.ID, restore, said)
	}
	if err != nil || !o.Start {
		return work, err
	}
	g, err = b.Commands.Guests.Named(found.Spec.Name)
	if err == nil && !g.IsWanted() {
		_, err = b.Commands.Act(ctx, g.ID, api.Start, api.Option{Force: o.Force})
	}
	if err != nil {
		return work, NotStarted(found.Spec.Name, err)
	}
	return work, nil
}

// checkRestoreName fails if the restored guest's name is invalid or in use. It runs before the
// download, which may take hours.
func (b *Backups) isFree(found there, as string) error {
	if as != "" {
		return b.Snapshots.Nameable(as)
	}
	if other, err := b.Commands.Guests.Named(found.Spec.Name); err == nil && b.Commands.Guests.Get(found.VM) == nil {
		return api.Errorf(api.Conflict, "restore %s: there is another guest of that name, with UUID %s", found.Spec.Name, other.ID).WithHint("Give the guest of the backup a new name: --as NAME.")
	}
	return nil
}

// fetch copies a backup into the local snapshot store and verifies it. Local data from before the
// copy may be damaged, and is then repaired from the target.
func (b *Backups) fetch(ctx context.Context, found there, tell func(read int64)) (one snapshot.Snapshot, err error) {
	local, err := b.Snapshots.Local.Shelf(ctx)
	if err != nil {
		return one, err
	}
	if one, err = copyHere(ctx, b, found, local, tell); err != nil {
		return one, err
	}
	if _, err = local.ReadAll(ctx, one.Key, tell); !errors.Is(err, repository.ErrDamaged) {
		return one, err
	}
	if err := local.Mend(ctx, found.shelf); err != nil {
		return one, err
	}
	return copyHere(ctx, b, found, local, tell) // copy again in case the record was the damaged part
}

// download copies a backup into the local store, unless the store already has the snapshot.
func copyHere(ctx context.Context, b *Backups, found there, to *snapshot.Shelf, tell func(read int64)) (snapshot.Snapshot, error) {
	if one, err := b.here(ctx, found.ID); err == nil {
		return one.Snapshot, nil
	}
	end, err := b.turns.place(ctx, found.place.Name)
	if err != nil {
		return snapshot.Snapshot{}, err
	}
	defer end()
	ctx, moves := whileMoving(ctx)
	defer moves(-1)
	return found.shelf.Copy(ctx, found.Snapshot, to, func(read int64) { moves(read); tell(read) })
}

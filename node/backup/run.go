package backup

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// backupSnapshotPrefix starts the names of snapshots that are taken for backups.
const prefix = "backup-"

// Backup implements api.BackupKeeper.
func (b *Backups) Backup(ctx context.Context, name string, o api.BackupOptions, tell func(api.BackupWork)) (work api.BackupWork, err error) {
	g, err := b.Commands.Own(name)
	if err != nil {
		return work, err
	}
	place, err := b.Book.place(o.Place)
	if err != nil {
		return work, err
	}
	end, ok := b.turns.guest(g.ID)
	if !ok {
		return work, api.Errorf(api.Conflict, "back up %s: a backup of it is under way", g.Name()).WithHint("Try again when that is done.")
	}
	defer end()
	work.Place, work.VM = place.Name, g.Name()
	one, warnings, err := b.take(ctx, g, o, func(s api.SnapshotWork) { work.SnapshotWork = s; tell(work) })
	if err != nil {
		return work, err
	}
	if err := b.owe(ctx, g.ID, place.Name, one); err != nil {
		return work, err
	}
	work.SnapshotWork = api.SnapshotWork{VM: g.Name(), Snapshot: one.Name, Phase: api.BackupCopying, TotalBytes: one.Bytes, Warnings: warnings}
	view, err := b.bring(ctx, place, one, func(read int64) {
		now := work
		now.DoneBytes, now.Progress = read, float64(read)/float64(max(one.Bytes, 1))
		tell(now)
	})
	if err != nil && ctx.Err() != nil && b.runs() { // cancelled by the user: drop the pending copy
		return work, errors.Join(err, b.Book.note(g.ID, place.Name, func(r *records.BackupGuest) { r.Waiting, r.Failure, r.Full = "", "", false }))
	}
	if err != nil {
		return work, later(explain("back up "+g.Name()+" to "+place.Name, err), one.Name)
	}
	work.Backup, work.Phase, work.Progress, work.DoneBytes = &view, api.SnapshotDone, 1, work.TotalBytes
	return work, nil
}

// withPendingHint adds to err the hint that the named snapshot is retained and will be copied
// later.
func later(err error, kept string) error {
	said := *api.AsError(err)
	said.Hint = strings.TrimSpace(fmt.Sprintf("%s The guest is kept as snapshot %s, which is copied when the place can be used again. See `vmctl backup place ls`.", said.Hint, kept))
	return &said
}

// take snapshots the guest from its replica on the peer if possible, and otherwise on this node.
func (b *Backups) take(ctx context.Context, g *guest.Guest, o api.BackupOptions, tell func(api.SnapshotWork)) (one snapshot.Snapshot, warnings []string, err error) {
	one, apart := b.takeThere(ctx, g, o, tell)
	if apart == nil || ctx.Err() != nil {
		return one, nil, apart
	}
	one, warnings, err = b.takeHere(ctx, g, o, tell)
	if err == nil && !errors.Is(apart, errApart) {
		why := fmt.Sprintf("%s itself was read for its backup, not its replica on the other node: %s", g.Name(), oneLine(errors.New(api.AsError(apart).Message)))
		b.Commands.Journal.Record(events.Info, "backup-without-replica", g.Name(), why)
		warnings = append(warnings, why)
	}
	return one, warnings, err
}

// takeLocal snapshots the guest on this node.
func (b *Backups) takeHere(ctx context.Context, g *guest.Guest, o api.BackupOptions, tell func(api.SnapshotWork)) (one snapshot.Snapshot, warnings []string, err error) {
	shelf, err := b.Snapshots.Local.Shelf(ctx)
	if err != nil {
		return one, nil, err
	}
	list, _ := shelf.List(ctx) // unreadable records have no name to collide with
	name := snapshot.NewName(prefix, time.Now(), func(name string) bool {
		return slices.ContainsFunc(list, func(s snapshot.Snapshot) bool { return s.VM == g.ID && s.Name == name })
	})
	options := api.SnapshotOptions{Name: name, Description: o.Description, NoMemory: o.NoMemory, Quiesce: o.Quiesce, Backup: true}
	taken, err := b.Snapshots.TakeSnapshot(ctx, g.ID, options, tell)
	if err != nil {
		return one, nil, err
	}
	made, err := b.find(ctx, taken.Result.ID)
	return made.Snapshot, taken.Warnings, err
}

// findSnapshot returns the snapshot with the given ID from either node, preferring the local copy.
func (b *Backups) find(ctx context.Context, id string) (one Placed, err error) {
	if one, err = b.here(ctx, id); !errors.Is(err, errGone) {
		return one, err
	}
	all, err := b.Snapshots.Everywhere(ctx)
	if i := slices.IndexFunc(all, func(s Placed) bool { return s.ID == id }); i >= 0 {
		return all[i], nil
	}
	return one, errors.Join(err, errGone)
}

// findLocalSnapshot returns the snapshot with the given ID from this node.
func (b *Backups) here(ctx context.Context, id string) (one Placed, err error) {
	shelf, err := b.Snapshots.Local.Shelf(ctx)
	if err != nil {
		return one, err
	}
	list, err := shelf.List(ctx)
	if i := slices.IndexFunc(list, func(s snapshot.Snapshot) bool { return s.ID == id }); i >= 0 {
		return Placed{Snapshot: list[i], Shelf: shelf, Here: true}, nil
	}
	return one, errors.Join(err, errGone)
}

// errSnapshotGone means that the snapshot to be copied was not found.
var errGone = errors.New("the snapshot that was to be copied is not there any more")

// queueCopy records a snapshot as pending for a target. It replaces and deletes an older pending
// snapshot, so that a long outage of the target does not use more local space every day.
func (b *Backups) owe(ctx context.Context, vm, place string, one snapshot.Snapshot) error {
	err := b.Book.note(vm, place, func(r *records.BackupGuest) {
		if r.Waiting == "" {
			r.Since = time.Now()
		}
		r.Waiting = one.ID
	})
	if err == nil {
		b.tidy(ctx, vm)
	}
	return err
}

// copyAndRecord copies a snapshot from either node to a target, unless the target already has it,
// and records the outcome in the Catalog.
func (b *Backups) bring(ctx context.Context, p records.BackupPlace, one snapshot.Snapshot, tell func(read int64)) (view api.Backup, err error) {
	from, err := b.find(ctx, one.ID)
	switch {
	case err != nil:
	case from.Here:
		var made there
		made, err = b.copy(ctx, p, from, tell)
		view = made.view()
	default:
		view, err = b.bringThere(ctx, p, from, tell)
	}
	if err != nil {
		if ctx.Err() == nil {
			err = errors.Join(err, b.Book.note(one.VM, p.Name, func(r *records.BackupGuest) { r.Failure, r.Full = oneLine(err), errors.Is(err, repository.ErrFull) }))
		}
		return view, err
	}
	err = b.Book.note(one.VM, p.Name, func(r *records.BackupGuest) {
		if r.Waiting == one.ID {
			r.Waiting, r.Failure, r.Full, r.Since = "", "", false, time.Time{}
		}
		if one.Time.After(r.Last) || isAhead(r.Last, time.Now()) {
			r.Last, r.LastID = one.Time, one.ID
		}
	})
	name := one.Spec.Name
	b.Commands.Journal.Record(events.Info, "backup-made", name, fmt.Sprintf("%s is kept in place %s as it was at %s", name, p.Name, one.Time.Local().Format(time.DateTime)))
	b.tidy(ctx, one.VM)
	return view, err
}

func (b *Backups) copy(ctx context.Context, p records.BackupPlace, one Placed, tell func(read int64)) (made there, err error) {
	end, err := b.turns.place(ctx, p.Name)
	if err != nil {
		return made, err
	}
	defer end()
	list, _, err := readable(ctx, b, p)
	if i := slices.IndexFunc(list, func(t there) bool { return t.ID == one.ID }); i >= 0 {
		return list[i], nil
	}
	if err != nil {
		return made, err
	}
	to, err := b.opens().shelf(ctx, p)
	if err != nil {
		return made, err
	}
	source, err := b.newProvenance(ctx, one.VM, p.Name)
	if err != nil {
		return made, err
	}
	text, err := json.Marshal(source)
	if err != nil {
		return made, err
	}
	ctx, moves := whileMoving(ctx)
	defer moves(-1)
	kept, err := one.Shelf.CopyAsBackup(ctx, one.Snapshot, to, string(text), func(read int64) { moves(read); tell(read) })
	if err != nil && errors.Is(context.Cause(ctx), errStands) {
		err = errors.Join(errStands, err)
	}
	return there{Snapshot: kept, place: p, shelf: to, provenance: source, origin: source.Origin}, err
}

// removeStaleSnapshots deletes the guest's backup snapshots, except those pending for a target and
// the newest, which is the base of the next incremental backup. Snapshots that the user took are
// never deleted, whatever their names.
func (b *Backups) tidy(ctx context.Context, vm string) {
	shelf, err := b.Snapshots.Local.Shelf(ctx)
	if err != nil {
		return
	}
	all, _ := shelf.List(ctx)
	waiting, err := b.Book.guests(vm)
	if err != nil {
		return
	}
	mine := slices.DeleteFunc(all, func(s snapshot.Snapshot) bool { return s.VM != vm || !s.Backup })
	newest := len(mine) - 1
	for newest > 0 && isAhead(mine[newest].Time, time.Now()) { // a future-dated snapshot must not displace the latest one
		newest--
	}
	for i, one := range mine {
		if i == newest || slices.ContainsFunc(waiting, func(r records.BackupGuest) bool { return r.Waiting == one.ID }) {
			continue
		}
		if err := b.Snapshots.RemoveSnapshot(ctx, one.VM, one.ID); err != nil {
			b.Commands.Log.Info("cannot remove a snapshot that was made for a backup", "vm", one.Spec.Name, "snapshot", one.Name, "error", err)
		}
	}
}

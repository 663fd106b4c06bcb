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
const backupSnapshotPrefix = "backup-"

// Backup takes a snapshot of a guest and copies it to a backup target.
func (b *Manager) Backup(ctx context.Context, guestName string, o api.BackupOptions, progress func(api.BackupProgress)) (work api.BackupProgress, err error) {
	g, err := b.OwnedGuest(guestName)
	if err != nil {
		return work, err
	}
	target, err := b.Catalog.target(o.Place)
	if err != nil {
		return work, err
	}
	unlock, ok := b.locks.tryLockGuest(g.ID)
	if !ok {
		return work, api.Errorf(api.Conflict, "back up %s: a backup of it is under way", g.Name()).WithHint("Try again when that is done.")
	}
	defer unlock()
	work.Place, work.VM = target.Name, g.Name()
	snap, warnings, err := b.take(ctx, g, o, func(s api.SnapshotProgress) { work.SnapshotWork = s; progress(work) })
	if err != nil {
		return work, err
	}
	if err := b.queueCopy(ctx, g.ID, target.Name, snap); err != nil {
		return work, err
	}
	work.SnapshotWork = api.SnapshotProgress{VM: g.Name(), Snapshot: snap.Name, Phase: api.BackupCopying, TotalBytes: snap.Bytes, Warnings: warnings}
	view, err := b.copyAndRecord(ctx, target, snap, func(read int64) {
		update := work
		update.DoneBytes, update.Progress = read, float64(read)/float64(max(snap.Bytes, 1))
		progress(update)
	})
	if err != nil && ctx.Err() != nil && b.isRunning() { // cancelled by the user: drop the pending copy
		return work, errors.Join(err, b.Catalog.updateStatus(g.ID, target.Name, func(r *records.BackupStatus) { r.Waiting, r.Failure, r.Full = "", "", false }))
	}
	if err != nil {
		return work, withPendingHint(targetError("back up "+g.Name()+" to "+target.Name, err), snap.Name)
	}
	work.Backup, work.Phase, work.Progress, work.DoneBytes = &view, api.SnapshotDone, 1, work.TotalBytes
	return work, nil
}

// withPendingHint adds to err the hint that the named snapshot is retained and will be copied
// later.
func withPendingHint(err error, snapshotName string) error {
	apiErr := *api.AsError(err)
	apiErr.Hint = strings.TrimSpace(fmt.Sprintf("%s The guest is saved in snapshot %s, which will be copied when the target is usable again. See `vmctl backup target ls`.", apiErr.Hint, snapshotName))
	return &apiErr
}

// take snapshots the guest from its replica on the peer if possible, and otherwise on this node.
func (b *Manager) take(ctx context.Context, g *guest.Guest, o api.BackupOptions, progress func(api.SnapshotProgress)) (snap snapshot.Snapshot, warnings []string, err error) {
	snap, peerErr := b.takeOnPeer(ctx, g, o, progress)
	if peerErr == nil || ctx.Err() != nil {
		return snap, nil, peerErr
	}
	snap, warnings, err = b.takeLocal(ctx, g, o, progress)
	if err == nil && !errors.Is(peerErr, errReplicaNotApplicable) {
		warning := fmt.Sprintf("%s was backed up from the running guest, not from its replica on the other node: %s", g.Name(), oneLine(errors.New(api.AsError(peerErr).Message)))
		b.Journal.Record(events.Info, "backup-without-replica", g.Name(), warning)
		warnings = append(warnings, warning)
	}
	return snap, warnings, err
}

// takeLocal snapshots the guest on this node.
func (b *Manager) takeLocal(ctx context.Context, g *guest.Guest, o api.BackupOptions, progress func(api.SnapshotProgress)) (snap snapshot.Snapshot, warnings []string, err error) {
	store, err := b.Snapshots.LocalStore.Open(ctx)
	if err != nil {
		return snap, nil, err
	}
	list, _ := store.List(ctx) // the list only serves to pick an unused name, so unreadable records do not matter
	name := snapshot.GenerateName(backupSnapshotPrefix, time.Now(), func(name string) bool {
		return slices.ContainsFunc(list, func(s snapshot.Snapshot) bool { return s.VM == g.ID && s.Name == name })
	})
	options := api.SnapshotOptions{Name: name, Description: o.Description, NoMemory: o.NoMemory, Quiesce: o.Quiesce, Backup: true}
	taken, err := b.Snapshots.TakeSnapshot(ctx, g.ID, options, progress)
	if err != nil {
		return snap, nil, err
	}
	created, err := b.findSnapshot(ctx, taken.Result.ID)
	return created.Snapshot, taken.Warnings, err
}

// findSnapshot returns the snapshot with the given ID from either node, preferring the local copy.
func (b *Manager) findSnapshot(ctx context.Context, id string) (snap SnapshotWithStore, err error) {
	if snap, err = b.findLocalSnapshot(ctx, id); !errors.Is(err, errSnapshotGone) {
		return snap, err
	}
	all, err := b.Snapshots.ListOnBothNodes(ctx)
	if i := slices.IndexFunc(all, func(s SnapshotWithStore) bool { return s.ID == id }); i >= 0 {
		return all[i], nil
	}
	return snap, errors.Join(err, errSnapshotGone)
}

// findLocalSnapshot returns the snapshot with the given ID from this node.
func (b *Manager) findLocalSnapshot(ctx context.Context, id string) (snap SnapshotWithStore, err error) {
	store, err := b.Snapshots.LocalStore.Open(ctx)
	if err != nil {
		return snap, err
	}
	list, err := store.List(ctx)
	if i := slices.IndexFunc(list, func(s snapshot.Snapshot) bool { return s.ID == id }); i >= 0 {
		return SnapshotWithStore{Snapshot: list[i], Store: store, Local: true}, nil
	}
	return snap, errors.Join(err, errSnapshotGone)
}

// errSnapshotGone means that the snapshot to be copied was not found.
var errSnapshotGone = errors.New("the snapshot to be copied no longer exists")

// queueCopy records that a snapshot is waiting to be copied to a target. It replaces and deletes an
// older waiting snapshot, so that a long outage of the target does not use more local space every
// day.
func (b *Manager) queueCopy(ctx context.Context, vm, target string, snap snapshot.Snapshot) error {
	err := b.Catalog.updateStatus(vm, target, func(r *records.BackupStatus) {
		if r.Waiting == "" {
			r.Since = time.Now()
		}
		r.Waiting = snap.ID
	})
	if err == nil {
		b.removeStaleSnapshots(ctx, snap)
	}
	return err
}

// copyAndRecord copies a snapshot from either node to a target, unless the target already has it,
// and records the outcome in the Catalog.
func (b *Manager) copyAndRecord(ctx context.Context, p records.BackupTarget, snap snapshot.Snapshot, progress func(read int64)) (view api.Backup, err error) {
	from, err := b.findSnapshot(ctx, snap.ID)
	switch {
	case err != nil:
	case from.Local:
		var created storedBackup
		created, err = b.copyToTarget(ctx, p, from, progress)
		view = created.view()
	default:
		view, err = b.copyFromPeer(ctx, p, from, progress)
	}
	if err != nil {
		if ctx.Err() == nil {
			err = errors.Join(err, b.Catalog.updateStatus(snap.VM, p.Name, func(r *records.BackupStatus) { r.Failure, r.Full = oneLine(err), errors.Is(err, repository.ErrFull) }))
		}
		return view, err
	}
	rows, err := b.Catalog.guestStatuses(snap.VM)
	if err != nil {
		return view, err
	}
	err = b.Catalog.updateStatus(snap.VM, p.Name, func(r *records.BackupStatus) {
		if r.Waiting == snap.ID || snap.Time.After(r.Last) || isInFuture(r.Last, time.Now()) { // the snapshot that was queued last is the newest, whatever its date
			r.Last, r.LastID, r.Sequence = snap.Time, snap.ID, statusSequence(rows, snap.ID)
		}
		if r.Waiting == snap.ID {
			r.Waiting, r.Failure, r.Full, r.Since = "", "", false, time.Time{}
		}
	})
	name := snap.Spec.Name
	b.Journal.Record(events.Info, "backup-made", name, fmt.Sprintf("%s was backed up to target %s with its state as of %s", name, p.Name, snap.Time.Local().Format(time.DateTime)))
	b.removeStaleSnapshots(ctx, snap)
	return view, err
}

func (b *Manager) copyToTarget(ctx context.Context, p records.BackupTarget, snap SnapshotWithStore, progress func(read int64)) (created storedBackup, err error) {
	unlock, err := b.locks.lockTarget(ctx, p.Name)
	if err != nil {
		return created, err
	}
	defer unlock()
	list, _, err := listReadable(ctx, b, p)
	if i := slices.IndexFunc(list, func(t storedBackup) bool { return t.ID == snap.ID }); i >= 0 {
		return list[i], nil
	}
	if err != nil {
		return created, err
	}
	to, err := b.repositories().store(ctx, p)
	if err != nil {
		return created, err
	}
	source, err := b.newProvenance(ctx, snap.VM, p.Name)
	if err != nil {
		return created, err
	}
	source.Sequence = nextSequence(list, snap.VM)
	text, err := json.Marshal(source)
	if err != nil {
		return created, err
	}
	ctx, advance := withStallTimeout(ctx)
	defer advance(-1)
	copied, err := snap.Store.CopyAsBackup(ctx, snap.Snapshot, to, string(text), func(read int64) { advance(read); progress(read) })
	if err != nil && errors.Is(context.Cause(ctx), errStalled) {
		err = errors.Join(errStalled, err)
	}
	return storedBackup{Snapshot: copied, target: p, store: to, provenance: source, origin: source.Origin}, err
}

// removeStaleSnapshots deletes the backup snapshots of current's guest, except current, those pending
// for a target and the newest, which is the base of the next incremental backup. Snapshots that the
// user took are never deleted, whatever their names.
func (b *Manager) removeStaleSnapshots(ctx context.Context, current snapshot.Snapshot) {
	store, err := b.Snapshots.LocalStore.Open(ctx)
	if err != nil {
		return
	}
	all, _ := store.List(ctx)
	waiting, err := b.Catalog.guestStatuses(current.VM)
	if err != nil {
		return
	}
	var candidates []storedBackup
	for _, snap := range all {
		if snap.VM == current.VM && snap.Backup {
			candidates = append(candidates, storedBackup{Snapshot: snap})
		}
	}
	ordered := inOrderTaken(candidates)
	newest := len(ordered) - 1
	for newest > 0 && isInFuture(ordered[newest].Time, time.Now()) { // a snapshot that a wrong clock dated in the future does not count as the newest
		newest--
	}
	for i, snap := range ordered {
		if i == newest || snap.ID == current.ID || slices.ContainsFunc(waiting, func(r records.BackupStatus) bool { return r.Waiting == snap.ID }) {
			continue
		}
		if err := b.Snapshots.RemoveSnapshot(ctx, snap.VM, snap.ID); err != nil {
			b.Log.Info("cannot remove a snapshot that was made for a backup", "vm", snap.Spec.Name, "snapshot", snap.Name, "error", err)
		}
	}
}

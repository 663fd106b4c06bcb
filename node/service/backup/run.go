package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/node/api"
	"vmctl/node/backupconfig"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm/localtime"
)

// Runner backs guests up, on request and on schedule, and raises the alarms about their backups.
type Runner struct {
	service.Base
	catalog    *Catalog
	targets    *Targets
	maintainer *Maintainer
	snapshots  *snapshots.Service
	jobs       *api.JobList

	agentCtx     atomic.Pointer[context.Context] // context that ends when the agent stops; set by Run
	hasCaptured  atomic.Bool                     // since the last search for leftovers
	backingUp    sync.Map                        // UUIDs of the guests that are being backed up
	restoreMarks sync.Map                        // target name -> the other clusters' marks, by guest
	lowSpace     sync.Map                        // target name -> low-space warning, or ""
}

// NewRunner returns a Runner.
func NewRunner(targets *Targets, maintainer *Maintainer, snapshots *snapshots.Service, jobs *api.JobList) *Runner {
	return &Runner{Base: targets.Base, catalog: targets.catalog, targets: targets, maintainer: maintainer, snapshots: snapshots, jobs: jobs}
}

// tryLockGuest allows one backup of a guest at a time. It does not wait: ok is false if the lock is held.
func (rn *Runner) tryLockGuest(vm string) (unlock func(), ok bool) {
	if _, isHeld := rn.backingUp.LoadOrStore(vm, true); isHeld {
		return nil, false
	}
	return func() { rn.backingUp.Delete(vm) }, true
}

// backupSnapshotPrefix starts the names of snapshots that are taken for backups.
const backupSnapshotPrefix = "backup-"

// Backup takes a snapshot of a guest and copies it to a backup target.
func (rn *Runner) Backup(ctx context.Context, guestName string, o api.BackupOptions, progress func(api.BackupProgress)) (work api.BackupProgress, err error) {
	g, err := rn.OwnedGuest(guestName)
	if err != nil {
		return work, err
	}
	target, err := rn.catalog.target(o.Place)
	if err != nil {
		return work, err
	}
	if backupconfig.IsPast(target.URL) {
		return work, targetError("back up "+g.Name()+" to "+target.Name, repository.ErrPastIsReadOnly)
	}
	unlock, ok := rn.tryLockGuest(g.ID)
	if !ok {
		return work, api.Errorf(api.Conflict, "back up %s: a backup of it is under way", g.Name()).WithHint("Try again when that is done.")
	}
	defer unlock()
	work.Place, work.VM = target.Name, g.Name()
	options := api.SnapshotOptions{Description: o.Description, NoMemory: o.NoMemory, Quiesce: o.Quiesce}
	snap, warnings, err := rn.take(ctx, g, options, func(s api.SnapshotProgress) { work.SnapshotProgress = s; progress(work) })
	if err != nil {
		return work, err
	}
	if err := rn.queueCopy(ctx, g.ID, target.Name, snap); err != nil {
		return work, err
	}
	work.SnapshotProgress = api.SnapshotProgress{VM: g.Name(), Snapshot: snap.Name, Phase: api.BackupCopying, TotalBytes: snap.Bytes, Warnings: warnings}
	view, err := rn.copyAndRecord(ctx, target, snap, func(read int64) {
		update := work
		update.DoneBytes, update.Progress = read, float64(read)/float64(max(snap.Bytes, 1))
		progress(update)
	})
	if err != nil && ctx.Err() != nil && rn.isRunning() { // cancelled by the user: drop the pending copy
		return work, errors.Join(err, rn.catalog.updateStatus(g.ID, target.Name, func(r *records.BackupStatus) {
			r.Waiting, r.Failure, r.Full = "", "", false
		}))
	}
	if err != nil {
		return work, withPendingHint(targetError("back up "+g.Name()+" to "+target.Name, err), snap.Name)
	}
	work.Warnings = append(work.Warnings, rn.targets.lockWarnings(target)...)
	work.Backup, work.Phase, work.Progress, work.DoneBytes = &view, api.SnapshotDone, 1, work.TotalBytes
	return work, nil
}

// withPendingHint adds to err the hint that the named snapshot is retained and will be copied
// later.
func withPendingHint(err error, snapshotName string) error {
	apiErr := *api.AsError(err)
	apiErr.Hint = strings.TrimSpace(fmt.Sprintf("%s The guest is saved in snapshot %s, which will be copied when the target is usable again. "+
		"See `vmctl backup target ls`.", apiErr.Hint, snapshotName))
	return &apiErr
}

// take snapshots the guest from its replica on its partner if possible, and otherwise on this node.
func (rn *Runner) take(ctx context.Context, g *guest.Guest, o api.SnapshotOptions,
	progress func(api.SnapshotProgress),
) (snap snapshot.Snapshot, warnings []string, err error) {
	snap, partnerErr := rn.takeOnPartner(ctx, g, o, progress)
	if partnerErr == nil || ctx.Err() != nil {
		return snap, nil, partnerErr
	}
	snap, warnings, err = rn.takeLocal(ctx, g, o, progress)
	if err == nil && !errors.Is(partnerErr, errReplicaNotApplicable) {
		warning := fmt.Sprintf("%s was backed up from the running guest, not from its replica: %s",
			g.Name(), oneLine(errors.New(api.AsError(partnerErr).Message)))
		rn.Journal.Record(events.Info, "backup-without-replica", g.Name(), warning)
		warnings = append(warnings, warning)
	}
	return snap, warnings, err
}

// takeLocal snapshots the guest on this node.
func (rn *Runner) takeLocal(ctx context.Context, g *guest.Guest, o api.SnapshotOptions,
	progress func(api.SnapshotProgress),
) (snap snapshot.Snapshot, warnings []string, err error) {
	store, err := rn.snapshots.Local.Open(ctx)
	if err != nil {
		return snap, nil, err
	}
	list, _ := store.List(ctx) // the list only serves to pick an unused name, so unreadable records do not matter
	o.Name = snapshot.GenerateName(backupSnapshotPrefix, time.Now(), func(name string) bool {
		return slices.ContainsFunc(list, func(s snapshot.Snapshot) bool { return s.VM == g.ID && s.Name == name })
	})
	o.Backup = true
	taken, err := rn.snapshots.TakeSnapshot(ctx, g.ID, o, progress)
	rn.hasCaptured.Store(true)
	if err != nil {
		return snap, nil, err
	}
	created, err := rn.findSnapshot(ctx, taken.Result.ID)
	return created.Snapshot, taken.Warnings, err
}

// findSnapshot returns the snapshot with the given ID from any node, preferring the local copy.
func (rn *Runner) findSnapshot(ctx context.Context, id string) (snap snapshots.Located, err error) {
	if snap, err = rn.targets.findLocalSnapshot(ctx, id); !errors.Is(err, errSnapshotGone) {
		return snap, err
	}
	all, err := rn.snapshots.ListAll(ctx)
	if i := slices.IndexFunc(all, func(s snapshots.Located) bool { return s.ID == id }); i >= 0 {
		return all[i], nil
	}
	return snap, errors.Join(err, errSnapshotGone)
}

// queueCopy records that a snapshot is waiting to be copied to a target. It replaces and deletes an
// older waiting snapshot, so that a long outage of the target does not use more local space every
// day.
func (rn *Runner) queueCopy(ctx context.Context, vm, target string, snap snapshot.Snapshot) error {
	err := rn.catalog.updateStatus(vm, target, func(r *records.BackupStatus) {
		if r.Waiting == "" {
			r.Since = time.Now()
		}
		r.Waiting = snap.ID
	})
	if err == nil {
		rn.removeStaleSnapshots(ctx, snap)
	}
	return err
}

// copyAndRecord copies a snapshot from any node to a target, unless the target already has it,
// and records the outcome in the Catalog.
func (rn *Runner) copyAndRecord(ctx context.Context, p records.BackupTarget, snap snapshot.Snapshot, progress func(read int64)) (view api.Backup, err error) {
	from, err := rn.findSnapshot(ctx, snap.ID)
	switch {
	case err != nil:
	case from.Local:
		var created storedBackup
		created, err = rn.targets.copyToTarget(ctx, p, from, progress)
		view = created.view()
	default:
		view, err = rn.copyFromHolder(ctx, p, from, progress)
	}
	if err != nil {
		if ctx.Err() == nil {
			err = errors.Join(err, rn.catalog.updateStatus(snap.VM, p.Name, func(r *records.BackupStatus) {
				r.Failure, r.Full = oneLine(err), errors.Is(err, repository.ErrFull)
			}))
		}
		return view, err
	}
	rn.targets.lockAfterBackup(ctx, p)
	rows, err := rn.catalog.guestStatuses(snap.VM)
	if err != nil {
		return view, err
	}
	err = rn.catalog.updateStatus(snap.VM, p.Name, func(r *records.BackupStatus) {
		// The snapshot that was queued last is the newest, whatever its date.
		if r.Waiting == snap.ID || snap.Time.After(r.Last) || isInFuture(r.Last, time.Now()) {
			r.Last, r.LastID, r.Sequence = snap.Time, snap.ID, statusSequence(rows, snap.ID)
		}
		if r.Waiting == snap.ID {
			r.Waiting, r.Failure, r.Full, r.Since = "", "", false, time.Time{}
		}
	})
	name := snap.Spec.Name
	text := fmt.Sprintf("%s was backed up to target %s with its state as of %s", name, p.Name, localtime.Format(snap.Time))
	rn.Journal.Record(events.Info, "backup-made", name, text)
	rn.removeStaleSnapshots(ctx, snap)
	return view, err
}

// removeStaleSnapshots deletes the backup snapshots of current's guest, except current, those pending
// for a target and the newest, which is the base of the next incremental backup. Snapshots that the
// user took are never deleted, whatever their names.
func (rn *Runner) removeStaleSnapshots(ctx context.Context, current snapshot.Snapshot) {
	store, err := rn.snapshots.Local.Open(ctx)
	if err != nil {
		return
	}
	all, _ := store.List(ctx)
	waiting, err := rn.catalog.guestStatuses(current.VM)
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
		if err := rn.snapshots.RemoveSnapshot(ctx, snap.VM, snap.ID); err != nil {
			rn.Log.Info("cannot remove a snapshot that was made for a backup", "vm", snap.Spec.Name, "snapshot", snap.Name, "error", err)
		}
	}
}

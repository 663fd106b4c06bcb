package snapshots

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/guests"
	"vmctl/node/service/hardware"
	"vmctl/node/service/storage"
	"vmctl/node/state"
	"vmctl/snapshot"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// Restorer reverts guests to their snapshots.
type Restorer struct {
	service.Base
	snapshots *Service
	pools     *pool.Manager
	hardware  *hardware.Service
	capacity  *capacity.Service
	storage   *storage.Service
	power     *guests.Power
}

// NewRestorer returns a Restorer.
func NewRestorer(snapshots *Service, pools *pool.Manager, hardware *hardware.Service, capacity *capacity.Service, storage *storage.Service,
	power *guests.Power,
) *Restorer {
	return &Restorer{Base: snapshots.Base, snapshots: snapshots, pools: pools, hardware: hardware, capacity: capacity, storage: storage, power: power}
}

// RestoreSnapshot reverts a guest to the named snapshot.
func (r *Restorer) RestoreSnapshot(ctx context.Context, vmName, snapshotName string, options api.RestoreOptions,
	progress func(api.SnapshotProgress),
) (api.SnapshotProgress, error) {
	return r.restoreUnless(ctx, vmName, snapshotName, options, progress, guest.Locked, guest.Unavailable)
}

// restoreUnless reverts a guest unless one of the conflicts applies.
func (r *Restorer) restoreUnless(ctx context.Context, vmName, snapshotName string, options api.RestoreOptions,
	progress func(api.SnapshotProgress), conflicts ...guest.Conflict,
) (work api.SnapshotProgress, err error) {
	g, err := r.OwnedGuest(vmName)
	if err != nil {
		return work, err
	}
	snap, err := r.snapshots.find(ctx, vmName, snapshotName)
	if err != nil {
		return work, err
	}
	if err := r.capacity.CheckNodeAcceptsGuests("restore", g.Name()); err != nil {
		return work, err
	}

	command := guest.Command{Kind: operation.Restore, Params: operation.RestoreParams{Snapshot: snap.Name}, Attempt: "restore", RefuseIf: conflicts}
	err = g.Do(ctx, command, func(ctx context.Context, op *guest.Operation) error {
		j := &revertJob{guest: g, op: op, snap: snap, options: options, work: &work, progress: progress}
		return r.revert(ctx, j)
	})
	return work, err
}

// revertJob is a restore on its way through the steps of revert.
type revertJob struct {
	reversion
	guest    *guest.Guest
	op       *guest.Operation
	snap     storedSnapshot
	options  api.RestoreOptions
	work     *api.SnapshotProgress
	progress func(api.SnapshotProgress)
}

// revert checks that the guest can have a snapshot's state, says what will change, and restores the snapshot.
func (r *Restorer) revert(ctx context.Context, j *revertJob) error {
	g, work := j.guest, j.work
	err := r.prepare(ctx, j)
	if err != nil {
		return err
	}
	if len(work.Warnings) > 0 {
		j.progress(*work)
	}

	defer r.cleanUp(ctx, j)
	if !j.options.DiscardCurrent {
		err = r.beginSaving(ctx, j)
		if err != nil {
			return snapshotError("restore "+g.Name(), err)
		}
	}

	j.snap, err = r.snapshots.fetch(ctx, j.snap)
	if err != nil {
		return snapshotError("restore "+g.Name(), err)
	}
	known, err := r.estimateDifferences(ctx, j)
	if err != nil {
		return snapshotError("restore "+g.Name(), err)
	}
	to, err := planDisks(g, j.snap.Snapshot, j.target.Spec, j.leaving, known)
	if err != nil {
		return snapshotError("restore "+g.Name(), err)
	}
	for _, dir := range to.directories() {
		if err := r.checkRestoreSpace(g, dir, to.spaceNeeded(dir, j.target), j.options.Force); err != nil {
			return err
		}
	}

	err = r.restore(ctx, j, to)
	if err != nil {
		return snapshotError(fmt.Sprintf("restore %s from snapshot %s", g.Name(), j.snap.Name), err)
	}
	if len(j.changes) > 0 {
		r.Journal.Record(events.Info, "guest-changed", g.Name(), fmt.Sprintf("snapshot %s changed %s: %s", work.Snapshot, g.Name(), printableList(j.changes)))
	}

	if j.resumes || g.ShouldRun() {
		work.Phase = api.SnapshotStarting
		j.progress(*work)
		err = j.op.Step(ctx, func() error { return r.startRestored(ctx, g, to.startTimeout(), j.resumes, work) })
		if err != nil {
			return err
		}
	}
	if g.State().Machine() == nil { // for a running guest, the old disk files are deleted in the background
		g.Primary.Relocator.RemoveLeftoverFiles()
	}
	work.Phase, work.Progress = api.SnapshotDone, 1
	return nil
}

func (r *Restorer) cleanUp(ctx context.Context, j *revertJob) {
	err := r.endSaving(context.WithoutCancel(ctx), j.guest, j.op.Header())
	if err != nil {
		j.guest.Log.Warn("cannot clean up after a restore", "error", err)
	}
}

// prepare plans and admits a restore, and stores its operation.
func (r *Restorer) prepare(ctx context.Context, j *revertJob) (err error) {
	g := j.guest
	name := j.snap.Name // the name that the user knows, even if the snapshot is salvaged
	if g.Gate.CheckHeld() != nil {
		return api.Errorf(api.Unsafe, "restore %s: it has gone to another site, whose disks replace these when it returns", g.Name()).
			WithHint("Bring it back first, with `vmctl dr move`, or restore it under another name.")
	}

	var lost []api.LostRange
	if j.options.AcceptLoss {
		j.snap, lost, err = r.snapshots.salvage(ctx, j.snap, j.options.Force)
		if err != nil {
			return snapshotError("restore "+g.Name(), err)
		}
	}

	j.reversion, err = r.planReversion(ctx, g, j.snap.Snapshot, j.options)
	if err != nil {
		return err
	}
	warnings, err := r.admit(ctx, g, j.reversion, j.options.Force)
	if err != nil {
		return err
	}

	warnings = append(j.announcements(r.Node), warnings...)
	*j.work = api.SnapshotProgress{VM: g.Name(), Snapshot: j.snap.Name, Phase: api.SnapshotRestoring, Lost: lost, Warnings: warnings}
	j.op.Plan(operation.RestoreParams{Snapshot: name, Starts: j.resumes})
	return j.op.Store()
}

// startRestored starts the guest, unless a user has stopped it since the restore began. It must be called within a step.
func (r *Restorer) startRestored(ctx context.Context, g *guest.Guest, timeout time.Duration, resumes bool, work *api.SnapshotProgress) error {
	wanted := g.ShouldRun()
	if !wanted && !g.OwnedOperations().Starts(operation.Restore) {
		work.Warnings = append(work.Warnings, fmt.Sprintf("the guest was stopped during the restore; start it with `vmctl vm start %s`", g.Name()))
		return nil
	}

	err := r.power.StartGuestWithin(ctx, g, wanted, timeout)
	if err != nil {
		return err
	}

	m := g.State().Machine()
	work.Resumed = m != nil && m.RestoredFromSnapshot
	if resumes && !work.Resumed {
		work.Warnings = append(work.Warnings, fmt.Sprintf("the guest boots from the disks of the snapshot, "+
			"because its memory could not be used: see `vmctl events --vm %s`", g.Name()))
	}
	return nil
}

// checkRestoreSpace fails if the restore, which writes up to need bytes to dir, would use the free
// space that is reserved for running guests. force skips the check.
func (r *Restorer) checkRestoreSpace(g *guest.Guest, dir string, need int64, force bool) error {
	free, total, err := disk.FileSystemSpace(dir)
	reserved := snapshot.ReservedFreeBytes(total)
	if err != nil || force || free-need >= reserved {
		return err
	}

	rounded := func(bytes int64) specs.Size { return specs.Size(bytes) / specs.MiB * specs.MiB }
	return api.Errorf(api.Unsafe, "restore %s: the snapshot needs up to %v in addition to the current disks, and node %s has %v free in %s, "+
		"of which %v are reserved for running guests", g.Name(), rounded(need), r.Node, rounded(free), dir, rounded(min(reserved, free))).
		WithHint("Free some space, or use --force to try anyway.")
}

// restore writes the snapshot's disks, or their patches, next to the guest's current disks, saves the guest's state, and switches the guest over.
func (r *Restorer) restore(ctx context.Context, j *revertJob, to diskPlan) error {
	g, snap, work := j.guest, j.snap, j.work
	plan := to.plan
	plan.Snapshot, plan.Name, plan.From, plan.Memory = snap.Key, snap.Name, snap.SelfAndAncestorIDs(), j.resumes
	return g.Primary.Relocator.CreateFilesWithCleanup(ctx, to.paths(), func(ctx context.Context) error {
		ctx, cancel := context.WithCancelCause(ctx)
		defer cancel(nil)
		for _, dir := range to.directories() {
			defer watchSpace(ctx, dir, cancel)()
		}
		if err := r.writeDisks(ctx, g.ID, snap, to, work, j.progress); err != nil {
			return causeOr(ctx, err)
		}
		if err := to.finish(ctx, disk.QEMUImg{Path: r.hardware.Host.QEMUImg}); err != nil {
			return causeOr(ctx, err)
		}
		if err := to.checkRoomForPatches(); err != nil { // before the guest is paused
			return err
		}
		work.Warnings = append(work.Warnings, to.warnings...)

		if j.options.DiscardCurrent {
			return g.Step(func() error { return r.switchOver(ctx, j, to, plan) })
		}

		saved, err := r.savePreviousState(ctx, j)
		if err != nil {
			return causeOr(ctx, err)
		}
		work.Kept = saved.Name
		work.Warnings = append(work.Warnings, saved.warnings...)
		return g.Step(func() error {
			if err := saved.checkIsComplete(ctx, g); err != nil {
				return err
			}
			return r.switchOver(ctx, j, to, plan)
		})
	})
}

// switchOver commits a restore, unless another guest has taken its addresses or memory while the disks were written. It must be called within a step.
func (r *Restorer) switchOver(ctx context.Context, j *revertJob, to diskPlan, plan records.PendingRestore) error {
	g := j.guest
	err := g.RefuseIf(ctx, "restore", guest.Unavailable)
	if err != nil {
		return err
	}

	if len(j.changes) > 0 && !j.options.Force {
		_, err = r.admit(ctx, g, j.reversion, false)
		if err != nil {
			return err
		}
	}

	var paused *state.Machine
	if len(to.known.chunks) > 0 {
		paused, err = r.completeDifferences(ctx, j, to, &plan)
		if err != nil {
			return causeOr(ctx, err)
		}
	}
	return g.Restorer.RestoreDifferences(ctx, plan, paused)
}

// RollBackCrashedGuest resumes a crashed guest from its newest snapshot with memory. If takenBefore
// is not zero, the snapshot must be older than that time. The crashed state is saved as a snapshot
// first. If the rollback fails, the guest boots instead.
func (r *Restorer) RollBackCrashedGuest(ctx context.Context, uuid string, takenBefore time.Time) {
	g := r.Guests.Get(uuid)
	if g == nil {
		return
	}
	name, err := r.rollbackSnapshot(ctx, uuid, g.State().Record().Snapshots, takenBefore)
	if err == nil {
		// The guest's own settings ask for this rollback, so its lock does not apply. Nobody is there to read what a restore would
		// change in its hardware, so it may do no more than an operator.
		ctx = api.WithCaller(ctx, api.Caller{Role: api.Operate})
		_, err = r.restoreUnless(ctx, uuid, name, api.RestoreOptions{}, func(api.SnapshotProgress) {}, guest.InTransition)
	}
	if err != nil {
		text := fmt.Sprintf("%s boots after its crash, because it cannot resume from a snapshot: %s", g.Name(), events.JoinLines(err.Error()))
		r.Journal.Record(events.Warning, "snapshot-booted", g.Name(), text)
		g.ClearStartDelay()
	}
}

// rollbackSnapshot returns the ID of the guest's newest snapshot with memory. It skips snapshots of
// states that the user has left behind by reverting to an earlier snapshot. ancestors lists the
// snapshots from which the guest's current state descends.
func (r *Restorer) rollbackSnapshot(ctx context.Context, uuid string, ancestors []string, before time.Time) (string, error) {
	list, err := r.snapshots.listForGuest(ctx, uuid)
	if err != nil {
		return "", err
	}
	skip := abandonedSnapshots(list, ancestors)
	list = slices.DeleteFunc(list, func(snap storedSnapshot) bool {
		return !snap.Memory || skip[snap.ID] || !before.IsZero() && !snap.Time.Before(before)
	})
	for _, snap := range slices.Backward(list) { // a descendant is newer, whatever a wrong clock has made of the dates
		if !slices.ContainsFunc(list, func(other storedSnapshot) bool { return slices.Contains(other.Before, snap.ID) }) {
			return snap.ID, nil
		}
	}
	return "", api.Errorf(api.NotFound, "no usable snapshot includes its memory")
}

// preRestoreNamePattern matches the names of the snapshots that a restore takes automatically.
var preRestoreNamePattern = regexp.MustCompile(`^before-restore-\d{8}-\d{6}(-\d+)?$`)

// abandonedSnapshots returns the IDs of the snapshots that the user has left behind by reverting
// the guest to an earlier snapshot. Each revert first takes an automatic snapshot. That snapshot is
// abandoned, and so are its ancestors, except those in ancestors, the guest's current lineage.
// ancestors alone cannot decide, because it may be stale after a failover.
func abandonedSnapshots(list []storedSnapshot, ancestors []string) map[string]bool {
	ids := map[string]bool{}
	for _, snap := range list {
		if !preRestoreNamePattern.MatchString(snap.Name) {
			continue
		}
		ids[snap.ID] = true
		for _, id := range snap.Before {
			if len(ancestors) > 0 && !slices.Contains(ancestors, id) {
				ids[id] = true
			}
		}
	}
	return ids
}

package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/snapshot/schedule"
	"vmctl/vm"
)

// minPlanInterval is the shortest interval that a backup schedule may have.
const minPlanInterval = 5 * time.Minute

// PlanBackups sets the backup schedule and retention policy for a target.
func (b *Manager) PlanBackups(ctx context.Context, target string, plan api.BackupPlan) (api.BackupPlan, error) {
	p, err := b.Catalog.target(target)
	if err != nil {
		return plan, err
	}
	if plan.Off {
		return b.removePlan(ctx, p, plan)
	}
	var name string
	if plan.VM != "" {
		g, err := b.Guests.Lookup(plan.VM)
		if err != nil {
			return plan, err
		}
		plan.VM, name = g.ID, g.Name()
	}
	key := records.BackupPlanKey(p.Name, plan.VM)
	if err := CheckPlan(plan); err != nil {
		return plan, err
	}
	return plan, b.Catalog.update(key, func(r *records.BackupCatalogEntry) error {
		r.Plan = &records.BackupPlan{Target: p.Name, VM: plan.VM, VMName: name, Schedule: plan.Schedule, Keep: plan.Keep, NoMemory: plan.NoMemory, Quiesce: plan.Quiesce, Since: time.Now()}
		return nil
	})
}

// CheckPlan validates a schedule and its retention policy.
func CheckPlan(plan api.BackupPlan) error {
	if k := plan.Keep; min(k.Last, k.Hourly, k.Daily, k.Weekly, k.Monthly, k.Yearly) < schedule.KeepAll {
		return api.Errorf(api.Usage, "keep: use counts of 0 or more, or -1 for all")
	}
	if plan.Schedule != "" {
		calendar, err := schedule.ParseCalendar(plan.Schedule)
		if err == nil {
			err = calendar.CheckMinInterval(minPlanInterval)
		}
		if err == nil && calendar.Next(time.Now()).IsZero() {
			err = fmt.Errorf("schedule %q: that time is over and never recurs", plan.Schedule)
		}
		if err != nil {
			return api.Errorf(api.Usage, "%v", err)
		}
	}
	return nil
}

// effectivePlan returns the backup plan that applies to a guest. It returns nil if the guest has no
// plan, is owned by another node, or exists only for a restore test. The plan's Since is moved
// forward to the guest's creation, so that runs due before then do not count as missed.
func effectivePlan(plans []records.BackupPlan, g *guest.Guest) *records.BackupPlan {
	plan := matchPlan(plans, g.ID)
	if plan == nil || !g.IsOwner() || isTestGuest(g.Spec()) {
		return nil
	}
	adjusted := *plan
	if created := g.State().Record().Created; created.After(adjusted.Since) {
		adjusted.Since = created
	}
	return &adjusted
}

// isDue reports whether a scheduled backup is due, and since when. Several missed runs result in a
// single backup.
func isDue(plan *records.BackupPlan, r records.BackupStatus, now time.Time) (since time.Time, dueNow bool) {
	if plan == nil || plan.Schedule == "" {
		return since, false
	}
	calendar, err := schedule.ParseCalendar(plan.Schedule)
	if err != nil { // a newer vmctl wrote the schedule, in a syntax that this release does not know
		return since, false
	}
	last := r.Begun
	if plan.Since.After(last) && !isInFuture(plan.Since, now) {
		last = plan.Since
	}
	if last.IsZero() || isInFuture(last, now) { // the time of the last run is unknown
		return now, true
	}
	dueNow, since = calendar.Due(last.In(now.Location()), now)
	return since, dueNow
}

// maxClockSkew is the tolerated difference between the clocks of two nodes.
const maxClockSkew = time.Hour

// isInFuture reports whether a recorded time is so far ahead that either the recording clock or
// this node's clock is wrong. Callers must never wait for such a time.
func isInFuture(t, now time.Time) bool { return t.After(now.Add(maxClockSkew)) }

// lateMargin is the time that a backup may take before it counts as missed.
const lateMargin = 2 * time.Hour

// isLate reports whether a guest has missed two consecutive scheduled backups.
func isLate(plan *records.BackupPlan, r records.BackupStatus, now time.Time) bool {
	if plan == nil || plan.Schedule == "" {
		return false
	}
	calendar, err := schedule.ParseCalendar(plan.Schedule)
	if err != nil {
		return false
	}
	last := plan.Since
	if r.Last.After(last) && !isInFuture(r.Last, now) {
		last = r.Last
	}
	second := calendar.Next(calendar.Next(last.In(now.Location())))
	return !second.IsZero() && now.After(second.Add(lateMargin))
}

// startScheduledBackup snapshots a guest whose backup is due, and queues the copy to the target.
// since is when the backup became due. If a suitable snapshot was taken since then for another
// target, that snapshot is reused.
func (b *Manager) startScheduledBackup(ctx context.Context, target string, plan records.BackupPlan, g *guest.Guest, since time.Time) error {
	unlock, ok := b.locks.tryLockGuest(g.ID)
	if !ok {
		return nil // another backup of the guest is running; the scheduler tries again later
	}
	defer unlock()
	ctx, done := b.jobs.Track(ctx, "take the snapshot for a scheduled backup", g.Name())
	defer done()
	plan.Quiesce = plan.Quiesce && hasGuestAgent(g)
	snap, err := b.findReusableSnapshot(ctx, g.ID, plan, since)
	if errors.Is(err, errSnapshotGone) {
		snap, err = b.takeWithQuiesceFallback(g.Name(), plan.Quiesce, func(quiesce bool) (snapshot.Snapshot, error) {
			snap, _, err := b.take(ctx, g, api.BackupOptions{Place: target, NoMemory: plan.NoMemory, Quiesce: quiesce}, func(api.SnapshotProgress) {})
			return snap, err
		})
	}
	if err != nil {
		return err
	}
	if err := b.queueCopy(ctx, g.ID, target, snap); err != nil {
		return err
	}
	return b.Catalog.updateStatus(g.ID, target, func(r *records.BackupStatus) { r.Begun = time.Now() })
}

// takeWithQuiesceFallback takes a snapshot, quiesced if requested. If quiescing fails, it retries
// without: a broken freeze hook in the guest fails every time, and a crash-consistent backup is
// better than none.
func (b *Manager) takeWithQuiesceFallback(name string, quiesce bool, take func(quiesce bool) (snapshot.Snapshot, error)) (snapshot.Snapshot, error) {
	snap, err := take(quiesce)
	if err == nil || !quiesce {
		return snap, err
	}
	quiesceErr := err
	if snap, err = take(false); err == nil {
		b.Journal.Record(events.Warning, "backup-not-quiesced", name, fmt.Sprintf("%s was backed up without quiescing, because freezing its file systems failed: %s", name, oneLine(quiesceErr)))
	}
	return snap, err
}

// findReusableSnapshot returns the guest's newest backup snapshot that was taken after since and
// satisfies plan. It returns errSnapshotGone if there is none.
func (b *Manager) findReusableSnapshot(ctx context.Context, uuid string, plan records.BackupPlan, since time.Time) (snapshot.Snapshot, error) {
	list, err := b.Snapshots.ListOnBothNodes(ctx)
	if err != nil {
		return snapshot.Snapshot{}, err
	}
	for _, snap := range slices.Backward(list) {
		if snap.VM == uuid && snap.Backup && satisfiesPlan(snap.Record, plan) && snap.Time.After(since) && !isInFuture(snap.Time, time.Now()) {
			return snap.Snapshot, nil
		}
	}
	return snapshot.Snapshot{}, errSnapshotGone
}

// satisfiesPlan reports whether a snapshot has the memory and quiescing that plan requires. A
// snapshot of a stopped guest satisfies every plan.
func satisfiesPlan(snap snapshot.Record, plan records.BackupPlan) bool {
	return snap.RunState == string(vm.StateStopped) || snap.Memory != plan.NoMemory && (snap.Quiesced || !plan.Quiesce)
}

// copyPending copies a guest's pending snapshot to the target, then applies the plan's retention
// policy. If the target is full, copyPending prunes it and retries once.
func (b *Manager) copyPending(ctx context.Context, target records.BackupTarget, r records.BackupStatus) error {
	unlock, ok := b.locks.tryLockGuest(r.VM)
	if !ok {
		return nil // another backup of the guest is running; the scheduler tries again later
	}
	defer unlock()
	found, err := b.findSnapshot(ctx, r.Waiting)
	if errors.Is(err, errSnapshotGone) { // the snapshot was deleted or lost with a host, so make a new backup due
		return b.Catalog.updateStatus(r.VM, r.Target, func(r *records.BackupStatus) { r.Waiting, r.Failure, r.Full, r.Begun = "", "", false, time.Time{} })
	}
	if err != nil {
		return err
	}
	snap := found.Snapshot
	_, err = b.copyAndRecord(ctx, target, snap, func(int64) {})
	if errors.Is(err, repository.ErrFull) {
		if done, failed := b.prune(ctx, target, api.BackupPruneOptions{}); failed == nil && done.FreedBytes > 0 {
			_, err = b.copyAndRecord(ctx, target, snap, func(int64) {})
		}
	}
	if err != nil {
		return err
	}
	return b.pruneAfterBackup(ctx, target, r.VM)
}

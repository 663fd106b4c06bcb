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

// minPlanInterval is the minimum time between two runs of a plan.
const leastPeriod = 5 * time.Minute

// PlanBackups implements api.BackupKeeper.
func (b *Backups) PlanBackups(_ context.Context, place string, plan api.BackupPlan) (api.BackupPlan, error) {
	p, err := b.Book.place(place)
	if err != nil {
		return plan, err
	}
	if plan.VM != "" {
		g, err := b.Commands.Guests.Named(plan.VM)
		if err != nil {
			return plan, err
		}
		plan.VM = g.ID
	}
	key := records.BackupPlanKey(p.Name, plan.VM)
	if plan.Off {
		return plan, b.Book.forget(key)
	}
	if plan.Schedule != "" {
		calendar, err := schedule.Parse(plan.Schedule)
		if err == nil {
			err = calendar.Fit(leastPeriod)
		}
		if err == nil && calendar.Next(time.Now()).IsZero() {
			err = fmt.Errorf("schedule %q: that is over, and never comes again", plan.Schedule)
		}
		if err != nil {
			return plan, api.Errorf(api.Usage, "%v", err)
		}
	}
	return plan, b.Book.change(key, func(r *records.Backup) error {
		r.Plan = &records.BackupPlan{Place: p.Name, VM: plan.VM, Schedule: plan.Schedule, Keep: plan.Keep, NoMemory: plan.NoMemory, Quiesce: plan.Quiesce, Since: time.Now()}
		return nil
	})
}

// effectivePlan returns the plan that applies to a guest, or nil if there is none, another node
// owns the guest, or it is a restore test guest. Since is moved forward to the guest's creation, so
// that earlier runs do not count as missed.
func planFor(plans []records.BackupPlan, g *guest.Guest) *records.BackupPlan {
	plan := planOf(plans, g.ID)
	if plan == nil || !g.IsMine() || isTrial(g.Spec()) {
		return nil
	}
	own := *plan
	if made := g.Now().Record.Created; made.After(own.Since) {
		own.Since = made
	}
	return &own
}

// isDue reports whether a scheduled backup is due, and since when. Several missed runs result in a
// single backup.
func due(plan *records.BackupPlan, r records.BackupGuest, now time.Time) (since time.Time, is bool) {
	if plan == nil || plan.Schedule == "" {
		return since, false
	}
	calendar, err := schedule.Parse(plan.Schedule)
	if err != nil { // written by a newer vmctl
		return since, false
	}
	last := r.Begun
	if plan.Since.After(last) && !isAhead(plan.Since, now) {
		last = plan.Since
	}
	if last.IsZero() || isAhead(last, now) { // the time of the last run is unknown
		return now, true
	}
	is, since = calendar.Due(last.In(now.Location()), now)
	return since, is
}

// maxClockSkew is the tolerated difference between the clocks of two nodes.
const ahead = time.Hour

// isInFuture reports whether a recorded time is so far ahead that either the recording clock or
// this node's clock is wrong. Callers must never wait for such a time.
func isAhead(t, now time.Time) bool { return t.After(now.Add(ahead)) }

// lateMargin is the time that a backup may take before it counts as missed.
const lateMargin = 2 * time.Hour

// isLate reports whether a guest has missed two consecutive scheduled backups.
func late(plan *records.BackupPlan, r records.BackupGuest, now time.Time) bool {
	if plan == nil || plan.Schedule == "" {
		return false
	}
	calendar, err := schedule.Parse(plan.Schedule)
	if err != nil {
		return false
	}
	last := plan.Since
	if r.Last.After(last) && !isAhead(r.Last, now) {
		last = r.Last
	}
	second := calendar.Next(calendar.Next(last.In(now.Location())))
	return !second.IsZero() && now.After(second.Add(lateMargin))
}

// startScheduledBackup snapshots a guest whose backup is due, and queues the copy to the target. It
// reuses a snapshot taken for another target after since, if that snapshot satisfies the plan.
func (b *Backups) begin(ctx context.Context, place string, plan records.BackupPlan, g *guest.Guest, since time.Time) error {
	end, ok := b.turns.guest(g.ID)
	if !ok {
		return nil // retried on the next tick
	}
	defer end()
	plan.Quiesce = plan.Quiesce && answers(g)
	one, err := b.takenSince(ctx, g.ID, plan, since)
	if errors.Is(err, errGone) {
		one, err = b.calmly(g.Name(), plan.Quiesce, func(quiesce bool) (snapshot.Snapshot, error) {
			one, _, err := b.take(ctx, g, api.BackupOptions{Place: place, NoMemory: plan.NoMemory, Quiesce: quiesce}, func(api.SnapshotWork) {})
			return one, err
		})
	}
	if err != nil {
		return err
	}
	if err := b.owe(ctx, g.ID, place, one); err != nil {
		return err
	}
	return b.Book.note(g.ID, place, func(r *records.BackupGuest) { r.Begun = time.Now() })
}

// takeWithQuiesceFallback takes a snapshot, quiesced if requested. If quiescing fails, it retries
// without: a broken freeze hook in the guest fails every time, and a crash-consistent backup is
// better than none.
func (b *Backups) calmly(name string, quiesce bool, take func(quiesce bool) (snapshot.Snapshot, error)) (snapshot.Snapshot, error) {
	one, err := take(quiesce)
	if err == nil || !quiesce {
		return one, err
	}
	why := err
	if one, err = take(false); err == nil {
		b.Commands.Journal.Record(events.Warning, "backup-not-quiesced", name, fmt.Sprintf("%s was backed up without its file systems being frozen, because that failed: %s", name, oneLine(why)))
	}
	return one, err
}

// findReusableSnapshot returns the guest's newest backup snapshot that was taken after since and
// satisfies plan. It returns errSnapshotGone if there is none.
func (b *Backups) takenSince(ctx context.Context, uuid string, plan records.BackupPlan, since time.Time) (snapshot.Snapshot, error) {
	list, err := b.Snapshots.Everywhere(ctx)
	if err != nil {
		return snapshot.Snapshot{}, err
	}
	for _, one := range slices.Backward(list) {
		if one.VM == uuid && one.Backup && serves(one.Record, plan) && one.Time.After(since) && !isAhead(one.Time, time.Now()) {
			return one.Snapshot, nil
		}
	}
	return snapshot.Snapshot{}, errGone
}

// satisfiesPlan reports whether a snapshot has the memory and quiescing that plan requires. A
// snapshot of a stopped guest satisfies every plan.
func serves(one snapshot.Record, plan records.BackupPlan) bool {
	return one.RunState == string(vm.StateStopped) || one.Memory != plan.NoMemory && (one.Quiesced || !plan.Quiesce)
}

// copyPending copies a guest's pending snapshot to the target, then applies the plan's retention
// policy. If the target is full, copyPending prunes it and retries once.
func (b *Backups) deliver(ctx context.Context, place records.BackupPlace, r records.BackupGuest) error {
	end, ok := b.turns.guest(r.VM)
	if !ok {
		return nil // retried on the next tick
	}
	defer end()
	found, err := b.find(ctx, r.Waiting)
	if errors.Is(err, errGone) { // deleted or lost with a host: make a new backup due
		return b.Book.note(r.VM, r.Place, func(r *records.BackupGuest) { r.Waiting, r.Failure, r.Full, r.Begun = "", "", false, time.Time{} })
	}
	if err != nil {
		return err
	}
	one := found.Snapshot
	_, err = b.bring(ctx, place, one, func(int64) {})
	if errors.Is(err, repository.ErrFull) {
		if done, failed := b.prune(ctx, place, api.BackupPruneOptions{}); failed == nil && done.FreedBytes > 0 {
			_, err = b.bring(ctx, place, one, func(int64) {})
		}
	}
	if err != nil {
		return err
	}
	return b.thin(ctx, place, r.VM)
}

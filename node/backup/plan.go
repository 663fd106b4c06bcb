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

// leastPeriod is the least time between two runs of a plan.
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

// planFor is the plan for a guest of this node; nil: there is none. What was due before there was
// the guest is nothing that it missed. One that is there for a test is not backed up.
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

// due says whether a guest is to be backed up by a plan now, and since when. Missed runs are made
// up for by one.
func due(plan *records.BackupPlan, r records.BackupGuest, now time.Time) (since time.Time, is bool) {
	if plan == nil || plan.Schedule == "" {
		return since, false
	}
	calendar, err := schedule.Parse(plan.Schedule)
	if err != nil { // a newer vmctl has set it
		return since, false
	}
	last := r.Begun
	if plan.Since.After(last) && !isAhead(plan.Since, now) {
		last = plan.Since
	}
	if last.IsZero() || isAhead(last, now) { // nobody knows what was missed
		return now, true
	}
	is, since = calendar.Due(last.In(now.Location()), now)
	return since, is
}

// ahead is how far the clocks of two nodes may differ.
const ahead = time.Hour

// isAhead says whether a time on record is of a clock that was wrong, or this node's is. Nothing may
// wait for such a time to come.
func isAhead(t, now time.Time) bool { return t.After(now.Add(ahead)) }

// lateMargin is what a backup may take.
const lateMargin = 2 * time.Hour

// late says whether a guest has missed two backups of a plan in a row.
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

// begin keeps a guest on this host that is due since then, for a place. A snapshot that was
// taken for another place after that will do, if it is as the plan says.
func (b *Backups) begin(ctx context.Context, place string, plan records.BackupPlan, g *guest.Guest, since time.Time) error {
	end, ok := b.turns.guest(g.ID)
	if !ok {
		return nil // the next time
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

// calmly takes a guest with its file systems frozen, if that is wanted. Where it fails each time, as
// with a script in the guest that does, a backup as after a power cut is better than none.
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

// takenSince finds a snapshot that was taken for a backup of the guest after a time, and serves a plan.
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

// serves says whether a snapshot is as a plan asks. A guest that was off has no memory and nothing to freeze.
func serves(one snapshot.Record, plan records.BackupPlan) bool {
	return one.RunState == string(vm.StateStopped) || one.Memory != plan.NoMemory && (one.Quiesced || !plan.Quiesce)
}

// deliver copies the snapshot of a guest that waits for a place, and removes there what its plan
// does not keep; if the place is full, it does so first.
func (b *Backups) deliver(ctx context.Context, place records.BackupPlace, r records.BackupGuest) error {
	end, ok := b.turns.guest(r.VM)
	if !ok {
		return nil // the next time
	}
	defer end()
	found, err := b.find(ctx, r.Waiting)
	if errors.Is(err, errGone) { // its user has removed it, or it went with a host: the next one is due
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

package backup

import (
	"cmp"
	"context"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/backupconfig"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/snapshot/repository"
	"vmctl/snapshot/schedule"
)

// PlanBackups sets the backup schedule and retention policy for a target.
func (ts *Targets) PlanBackups(ctx context.Context, target string, plan api.BackupPlan) (api.BackupPlan, error) {
	p, err := ts.catalog.target(target)
	if err != nil {
		return plan, err
	}
	if plan.Off {
		return ts.removePlan(ctx, p, plan)
	}
	if backupconfig.IsPast(p.URL) {
		return plan, targetError("schedule backups to "+p.Name, repository.ErrPastIsReadOnly)
	}
	var name string
	if plan.VM != "" {
		g, err := ts.Guests.Lookup(plan.VM)
		if err != nil {
			return plan, err
		}
		plan.VM, name = g.ID, g.Name()
	}
	key := records.BackupPlanKey(p.Name, plan.VM)
	if err := backupconfig.CheckPlan(plan); err != nil {
		return plan, err
	}
	plan.NextRuns = nil
	if runs := service.NextRuns(plan.Schedule, time.Now()); runs != nil {
		plan.NextRuns = &runs
	}
	plan.Warning = ""
	if misreading := schedule.Misreading(plan.Schedule); misreading != "" {
		plan.Warning = "the schedule " + misreading
	}

	plans, err := ts.catalog.plans(p.Name)
	if err != nil {
		return plan, err
	}
	common := matchPlan(plans, "")

	mustBeNew, expected := plan.IfAbsent, plan.IfUnchanged
	plan.IfAbsent, plan.IfUnchanged = false, nil
	err = ts.catalog.update(key, func(r *records.BackupCatalogEntry) error {
		if mustBeNew && r.Plan != nil {
			return api.Errorf(api.Conflict, "add a schedule: target %s already has one for %s: %s", p.Name, cmp.Or(name, "all guests"), r.Plan.Schedule).
				WithHint("Edit that schedule. It can name several times, as in \"02,14:00\".").WithField("vm")
		}
		if err := checkUnchanged(cmp.Or(r.Plan, common), expected); err != nil {
			return err
		}
		r.Plan = &records.BackupPlan{
			Target: p.Name, VM: plan.VM, VMName: name, Schedule: plan.Schedule, Keep: plan.Keep,
			NoMemory: plan.NoMemory, Quiesce: plan.Quiesce, Since: time.Now(),
		}
		return nil
	})
	if err == nil {
		ts.recordPlan(p.Name, name, fmt.Sprintf("%s; retention: %s", cmp.Or(plan.Schedule, "by hand"), backupconfig.RetentionText(plan.Keep)))
	}
	return plan, err
}

func (ts *Targets) recordPlan(target, guestName, text string) {
	ts.Journal.Record(events.Info, "backup-schedule-changed", guestName,
		fmt.Sprintf("the backups of %s to %s: %s", cmp.Or(guestName, "all guests"), target, text))
}

// checkUnchanged refuses a request that expects other settings than a plan has. Either may be nil.
func checkUnchanged(plan *records.BackupPlan, expected *api.BackupPlanSettings) error {
	var settings api.BackupPlanSettings
	if plan != nil {
		settings = api.BackupPlanSettings{Schedule: plan.Schedule, Keep: plan.Keep, NoMemory: plan.NoMemory, Quiesce: plan.Quiesce}
	}
	if expected != nil && !reflect.DeepEqual(*expected, settings) {
		return api.Errorf(api.Conflict, "somebody has changed this schedule in the meantime").WithHint("Nothing was done. Look at the schedules again.")
	}
	return nil
}

// effectivePlan returns the backup plan that applies to a guest. It returns nil if the guest has no
// plan, is owned by another node, or exists only for a restore test. The plan's Since is moved
// forward to the guest's creation, so that runs due before then do not count as missed.
func effectivePlan(plans []records.BackupPlan, g *guest.Guest) *records.BackupPlan {
	plan := matchPlan(plans, g.ID)
	if plan == nil || !g.IsOwner() || IsTemporary(g.Spec()) {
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

// isLaterDate reports whether a is after b. A date in the future counts as earlier than any other.
func isLaterDate(a, b, now time.Time) bool {
	if isInFuture(a, now) != isInFuture(b, now) {
		return isInFuture(b, now)
	}
	return a.After(b)
}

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
	if (r.Last.After(last) || isInFuture(last, now) && !r.Last.IsZero()) && !isInFuture(r.Last, now) {
		last = r.Last
	}
	second := calendar.Next(calendar.Next(last.In(now.Location())))
	return !second.IsZero() && now.After(second.Add(lateMargin))
}

// removePlan removes a guest's plan, or the target's default plan. A plan outlives its guest, so that it applies
// again after a restore. If no existing guest of the name has a plan, the name therefore selects removed guests.
func (ts *Targets) removePlan(ctx context.Context, target records.BackupTarget, request api.BackupPlan) (api.BackupPlan, error) {
	plans, err := ts.catalog.plans(target.Name)
	if err != nil {
		return request, err
	}
	name := request.VM
	var notFound error
	if name != "" {
		if g, err := ts.Guests.Lookup(name); err == nil {
			request.VM = g.ID
		} else if notFound = err; api.AsError(err).Code != api.NotFound {
			return request, err
		}
	}
	common := matchPlan(slices.Clone(plans), "")
	matches := slices.DeleteFunc(slices.Clone(plans), func(plan records.BackupPlan) bool { return plan.VM != request.VM })
	if len(matches) == 0 && name != "" {
		matches = slices.DeleteFunc(plans, func(plan records.BackupPlan) bool { return ts.removedGuestName(ctx, target, plan) != name })
	}
	for _, plan := range matches {
		if err := checkUnchanged(&plan, request.IfUnchanged); err != nil {
			return request, err
		}
	}
	request.IfUnchanged = nil

	if request.WasOff = len(matches) == 0; request.WasOff {
		if notFound != nil {
			return request, notFound
		}
		matches = []records.BackupPlan{{VM: request.VM}} // another node may have a plan that has not arrived yet
	}
	for _, plan := range matches {
		request.VM = plan.VM
		if err := ts.catalog.remove(records.BackupPlanKey(target.Name, plan.VM)); err != nil {
			return request, err
		}
	}

	if !request.WasOff {
		ts.recordPlan(target.Name, ts.Guests.NameOf(ha.GuestID(request.VM)), "the schedule is removed")
	}

	request.Warning = ""
	guestExists := ts.Guests.Get(request.VM) != nil // no schedule prunes the backups of a removed guest
	if common != nil && guestExists && !request.WasOff {
		request.Warning = fmt.Sprintf("the schedule for all guests now applies to %s, also to its existing backups: %s; retention: %s",
			ts.Guests.NameOf(ha.GuestID(name)), common.Schedule, backupconfig.RetentionText(common.Keep))
	}
	return request, nil
}

// removedGuestName returns the last name of a plan's guest, or "" if the guest exists or its name is unknown.
func (ts *Targets) removedGuestName(ctx context.Context, target records.BackupTarget, plan records.BackupPlan) string {
	if plan.VM == "" {
		return ""
	}
	if _, err := ts.Guests.Lookup(plan.VM); err == nil {
		return ""
	}
	if name := cmp.Or(ts.removed.RemovedGuestNames()[plan.VM], plan.VMName); name != "" {
		return name
	}
	// Only the backups still have the name. If the target is unreachable, the UUID still selects the plan.
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	list, _ := ts.listTarget(ctx, target)
	if i := slices.IndexFunc(list, func(t storedBackup) bool { return t.VM == plan.VM }); i >= 0 {
		return list[i].Spec.Name
	}
	return ""
}

// reschedule restores the backup schedule of a guest that a restore has just created, from the plan
// stored in the backup. It returns warnings about the guest's future backups. A clone gets no
// schedule.
func (ts *Targets) reschedule(ctx context.Context, from storedBackup, uuid, name string, clone bool) (warnings []string, err error) {
	if clone && !from.foreign {
		return nil, nil
	}
	foreign := from.foreign || uuid != from.VM
	// If the guest comes from this cluster's own backup, the Catalog still has its plans.
	if err := ts.catalog.mark(records.RestoredGuestFlagKey(uuid, foreign)); err != nil || !foreign {
		return nil, err
	}
	if plans, err := ts.catalog.scheduledPlans(uuid); err != nil || len(plans) > 0 {
		return nil, err
	}
	target, reason := from.target.Name, "its backup has no schedule"
	switch plan := from.provenance.Plan; {
	case clone:
		reason = "it is a new guest"
	case plan == nil:
	case isReadOnly(from.target):
		reason = "target " + target + " is read-only"
	default:
		restored := *plan
		restored.VM, restored.Off = uuid, false
		if _, err := ts.PlanBackups(ctx, target, restored); err != nil {
			reason = oneLine(err)
			break
		}
		text := fmt.Sprintf("the backup schedule of %s was restored: %s, to target %s", name, plan.Schedule, target)
		ts.Journal.Record(events.Info, "backup-rescheduled", name, text)
		warnings = []string{fmt.Sprintf("%s. `vmctl backup run %s --to %s --schedule off` turns it off", text, name, target)}
		if others := from.provenance.OtherTargets; len(others) > 0 {
			warnings = append(warnings, fmt.Sprintf("%s is no longer backed up to %s: add each target and set its schedule", name, strings.Join(others, ", ")))
		}
		return warnings, nil
	}
	text := fmt.Sprintf("%s is no longer backed up, because %s: set a schedule with `vmctl backup run %s --schedule daily`", name, reason, name)
	ts.Journal.Record(events.Warning, "backup-unscheduled", name, text)
	return []string{text}, nil
}

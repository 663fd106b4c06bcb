package backup

import (
	"context"
	"fmt"
	"strings"

	"vmctl/node/events"
	"vmctl/node/records"
)

// scheduledPlans returns the guest's plans that have a schedule, at most one per target.
func (b *Manager) scheduledPlans(vm string) (list []records.BackupPlan, err error) {
	targets, err := b.Catalog.targets()
	if err != nil {
		return nil, err
	}
	for _, p := range targets {
		plans, err := b.Catalog.plans(p.Name)
		if err != nil {
			return nil, err
		}
		if plan := matchPlan(plans, vm); plan != nil && plan.Schedule != "" {
			list = append(list, *plan)
		}
	}
	return list, nil
}

// reschedule restores the backup schedule of a guest that a restore has just created, from the plan
// stored in the backup. It returns warnings about the guest's future backups. A clone gets no
// schedule.
func (b *Manager) reschedule(ctx context.Context, from storedBackup, uuid, name string, clone bool) (warnings []string, err error) {
	if clone && !from.foreign {
		return nil, nil
	}
	foreign := from.foreign || uuid != from.VM
	if err := b.Catalog.mark(records.RestoredGuestFlagKey(uuid, foreign)); err != nil || !foreign { // if the guest comes from this cluster's own backup, the Catalog still has its plans
		return nil, err
	}
	if plans, err := b.scheduledPlans(uuid); err != nil || len(plans) > 0 {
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
		if _, err := b.PlanBackups(ctx, target, restored); err != nil {
			reason = oneLine(err)
			break
		}
		text := fmt.Sprintf("the backup schedule of %s was restored: %s, to target %s", name, plan.Schedule, target)
		b.Journal.Record(events.Info, "backup-rescheduled", name, text)
		warnings = []string{fmt.Sprintf("%s. `vmctl backup run %s --to %s --schedule off` turns it off", text, name, target)}
		if others := from.provenance.OtherPlaces; len(others) > 0 {
			warnings = append(warnings, fmt.Sprintf("%s is no longer backed up to %s: add each target and set its schedule", name, strings.Join(others, ", ")))
		}
		return warnings, nil
	}
	text := fmt.Sprintf("%s is no longer backed up, because %s: set a schedule with `vmctl backup run %s --schedule daily`", name, reason, name)
	b.Journal.Record(events.Warning, "backup-unscheduled", name, text)
	return []string{text}, nil
}

// foreignRestoreStatus reports whether a guest was restored from another cluster's backup and, if
// so, whether it has a backup schedule.
func (b *Manager) foreignRestoreStatus(vm string) (restored, scheduled bool) {
	key := records.RestoredGuestFlagKey(vm, true)
	if marks, err := b.Catalog.marks(key); err != nil || !marks[key] {
		return false, false
	}
	plans, err := b.scheduledPlans(vm)
	return true, err == nil && len(plans) > 0
}

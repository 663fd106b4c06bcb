package backup

import (
	"cmp"
	"context"
	"slices"

	"vmctl/node/api"
	"vmctl/node/records"
)

// removePlan removes a guest's plan, or the target's default plan. A plan outlives its guest, so that it applies
// again after a restore. If no existing guest of the name has a plan, the name therefore selects removed guests.
func (b *Manager) removePlan(ctx context.Context, target records.BackupTarget, request api.BackupPlan) (api.BackupPlan, error) {
	plans, err := b.Catalog.plans(target.Name)
	if err != nil {
		return request, err
	}
	name := request.VM
	var notFound error
	if name != "" {
		if g, err := b.Guests.Lookup(name); err == nil {
			request.VM = g.ID
		} else if notFound = err; api.AsError(err).Code != api.NotFound {
			return request, err
		}
	}
	matches := slices.DeleteFunc(slices.Clone(plans), func(plan records.BackupPlan) bool { return plan.VM != request.VM })
	if len(matches) == 0 && name != "" {
		matches = slices.DeleteFunc(plans, func(plan records.BackupPlan) bool { return b.removedGuestName(ctx, target, plan) != name })
	}
	if request.WasOff = len(matches) == 0; request.WasOff {
		if notFound != nil {
			return request, notFound
		}
		matches = []records.BackupPlan{{VM: request.VM}} // the peer may have a plan that has not arrived yet
	}
	for _, plan := range matches {
		request.VM = plan.VM
		if err := b.Catalog.remove(records.BackupPlanKey(target.Name, plan.VM)); err != nil {
			return request, err
		}
	}
	return request, nil
}

// removedGuestName returns the last name of a plan's guest, or "" if the guest exists or its name is unknown.
func (b *Manager) removedGuestName(ctx context.Context, target records.BackupTarget, plan records.BackupPlan) string {
	if plan.VM == "" {
		return ""
	}
	if _, err := b.Guests.Lookup(plan.VM); err == nil {
		return ""
	}
	if name := cmp.Or(b.remover.RemovedGuestNames()[plan.VM], plan.VMName); name != "" {
		return name
	}
	// An earlier release wrote the plan without a name. If the target is unreachable, the UUID still selects the plan.
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	list, _ := b.listTarget(ctx, target)
	if i := slices.IndexFunc(list, func(t storedBackup) bool { return t.VM == plan.VM }); i >= 0 {
		return list[i].Spec.Name
	}
	return ""
}

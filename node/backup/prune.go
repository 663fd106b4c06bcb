package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/snapshot/schedule"
)

// PrunePlace removes expired backups and unreferenced data from a target.
func (b *Manager) PrunePlace(ctx context.Context, targetName string, o api.BackupPruneOptions, progress func(api.BackupProgress)) (work api.BackupProgress, err error) {
	target, err := b.Catalog.target(targetName)
	if err != nil {
		return work, err
	}
	work.Place, work.Phase = target.Name, api.BackupPruning
	progress(work)
	result, err := b.prune(ctx, target, o)
	if err != nil {
		return work, targetError("prune target "+target.Name, err)
	}
	work.Pruned, work.Phase, work.Progress = &result, api.SnapshotDone, 1
	return work, nil
}

// prune applies retention to a target and frees the space of unreferenced data.
func (b *Manager) prune(ctx context.Context, target records.BackupTarget, o api.BackupPruneOptions) (result api.BackupPruneResult, err error) {
	if err := b.requireComplete(ctx, target, true, !o.DryRun); err != nil {
		return result, err
	}
	result, err = b.applyRetention(ctx, target, o)
	if err != nil || o.DryRun {
		return result, err
	}
	r, err := b.repositories().get(ctx, target)
	if err != nil {
		return result, err
	}
	freed, err := r.Prune(ctx)
	result.FreedBytes, result.WaitingBytes = freed.Freed, freed.Waiting
	return result, err
}

// applyRetention deletes the backups that the retention policy does not keep. It considers only the
// backups of one cluster, by default this one; see o.Origin. If o has no policy, each guest's
// backup plan applies, and guests without a plan keep all backups. The newest good backup that a
// cluster wrote of a guest is always kept.
func (b *Manager) applyRetention(ctx context.Context, target records.BackupTarget, o api.BackupPruneOptions) (result api.BackupPruneResult, err error) {
	list, _, err := listReadable(ctx, b, target)
	if err != nil {
		return result, err
	}
	if o.VM != "" {
		if list = b.filterByGuest(list, o.VM); len(list) == 0 {
			return result, api.Errorf(api.NotFound, "there are no backups of %s", o.VM)
		}
	}
	total := len(list)
	switch o.Origin {
	case "":
		list = ownBackups(list)
	case allOrigins:
	default:
		if list, err = filterByOrigin(list, o.Origin); err != nil {
			return result, err
		}
	}
	result.OtherOrigins = total - len(list)
	result.Kept = result.OtherOrigins
	plans, err := b.Catalog.plans(target.Name)
	if err != nil {
		return result, err
	}
	results, err := testResults(b, target.Name)
	if err != nil {
		return result, err
	}
	inUse := b.backupsInUse()
	series := map[[2]string][]storedBackup{}
	for _, t := range list {
		key := [2]string{t.VM, t.origin.ID}
		series[key] = append(series[key], t)
	}
	result.Removed = []api.Backup{}
	for _, backups := range series {
		vm, policy, bySchedule := backups[0].VM, o.Keep, false
		if plan := matchPlan(plans, vm); policy == (schedule.Policy{}) && plan != nil && guestExists(b, vm) {
			policy, bySchedule = plan.Keep, true
		}
		expired := slices.DeleteFunc(expiredBackups(policy, bySchedule, backups, results, time.Now()), func(t storedBackup) bool { return inUse[t.ID] })
		result.Kept += len(backups) - len(expired)
		for _, t := range expired {
			if !o.DryRun {
				if err := t.store.Remove(ctx, t.Key); err != nil && !errors.Is(err, repository.ErrNotFound) {
					return result, err
				}
				b.Journal.Record(events.Info, "backup-removed", t.Spec.Name, removedText(t, ""))
			}
			result.Removed = append(result.Removed, t.view())
		}
	}
	slices.SortFunc(result.Removed, func(x, y api.Backup) int { return x.Time.Compare(y.Time.Time) })
	return result, nil
}

// testResults returns the restore test results by which the backups in a target are judged good or
// bad. A backup that an integrity check found damaged in this target is included as a failed test.
// Tests that found damage in other targets are omitted.
func testResults(b *Manager, target string) ([]records.BackupStatus, error) {
	results, err := b.Catalog.guestStatuses("")
	if err != nil {
		return nil, err
	}
	results = slices.DeleteFunc(results, func(r records.BackupStatus) bool {
		return r.Target != target && r.RestoreTest != nil && isDamaged(r.RestoreTest)
	})
	err = b.Catalog.list(records.DamagedBackupsKey(target), func(r records.BackupCatalogEntry) {
		for _, id := range r.Damage.IDs {
			if r.Damage.Target == target { // the key prefix also matches targets with longer names
				results = append(results, records.BackupStatus{RestoreTest: &records.RestoreTest{ID: id, Failed: "it is damaged"}})
			}
		}
	})
	return results, err
}

// guestExists reports whether the guest exists in this cluster. Backups of other guests may belong
// to another cluster, or be all that remains of a deleted guest.
func guestExists(b *Manager, vm string) bool { return b.Guests.Get(vm) != nil }

// expiredBackups returns the backups of one guest that policy does not retain.
//   - The newest backup that passed a restore test is retained; one that failed does not count as
//     good.
//   - A schedule never deletes a backup that has a description.
//   - Backups dated in the future are neither deleted nor counted. Otherwise they would displace
//     the newest backup, or all backups if this node's clock is the wrong one.
//   - If dates contradict the order, every backup that may be the newest is retained.
func expiredBackups(policy schedule.Policy, bySchedule bool, backups []storedBackup, results []records.BackupStatus, now time.Time) (expired []storedBackup) {
	var list []schedule.RetentionCandidate
	ordered := inOrderTaken(backups)
	doubtful := slices.ContainsFunc(ordered, func(t orderedBackup) bool { return t.misdated })
	var latestDate time.Time
	for _, t := range backups {
		if t.Time.After(latestDate) && !isInFuture(t.Time, now) {
			latestDate = t.Time
		}
	}
	for i, t := range ordered {
		if isInFuture(t.Time, now) {
			continue
		}
		mayBeNewest := doubtful && !t.superseded && (t.misdated || t.Time.Equal(latestDate))
		s := schedule.RetentionCandidate{ID: t.Key, Sequence: i, Time: t.Time.Local(), Restorable: true, Held: mayBeNewest || bySchedule && t.Description != ""}
		for _, r := range results {
			if r.RestoreTest != nil && r.RestoreTest.ID == t.ID {
				s.Restorable, s.Held = s.Restorable && r.RestoreTest.Failed == "", s.Held || r.RestoreTest.Failed == ""
			}
		}
		list = append(list, s)
	}
	// Apply the policy to the good backups alone, so that a damaged backup never displaces a good
	// one. Damaged backups are retained for their normal period, because they may still be
	// repaired.
	retained := map[string]bool{}
	for _, d := range policy.Decide(slices.DeleteFunc(slices.Clone(list), func(s schedule.RetentionCandidate) bool { return !s.Restorable })) {
		retained[d.ID] = d.Keep()
	}
	for _, d := range policy.Decide(list) {
		if !d.Keep() && !retained[d.ID] {
			expired = append(expired, backups[slices.IndexFunc(backups, func(t storedBackup) bool { return t.Key == d.ID })])
		}
	}
	return expired
}

// pruneInterval is the minimum time between automatic searches for unreferenced data, which read
// much of the repository's metadata.
const pruneInterval = 20 * time.Hour

// pruneAfterBackup applies a guest's retention policy after a new backup, and frees space at most
// once per pruneInterval.
func (b *Manager) pruneAfterBackup(ctx context.Context, target records.BackupTarget, vm string) error {
	if err := b.requireComplete(ctx, target, false, true); err != nil {
		if apiErr := api.AsError(err); apiErr.Code == api.Unsafe {
			b.Journal.RecordThrottled(events.Warning, "backup-damaged", "", fmt.Sprintf("retention and pruning are suspended in target %s: %s. %s", target.Name, apiErr.Message, apiErr.Hint))
			return nil
		}
		return err
	}
	result, err := b.applyRetention(ctx, target, api.BackupPruneOptions{VM: vm})
	if err != nil {
		return err
	}
	if len(result.Removed) > 0 {
		b.needsPrune.Store(target.Name, true)
	}
	r, err := b.repositories().get(ctx, target)
	if err != nil {
		return err
	}
	repoKey := target.Name + "/" + r.ID() // removable disks that are swapped at the target's path each have their own prune time
	freed, _ := b.lastPrune.Load(repoKey)
	last, _ := freed.(time.Time)
	if _, unused := b.needsPrune.Load(target.Name); !unused || time.Since(last) < pruneInterval {
		return nil
	}
	if _, err = r.Prune(ctx); errors.Is(err, repository.ErrPruneRunning) {
		return nil
	}
	if keys := snapshot.UnreadableSnapshotKeys(err); len(keys) > 0 {
		b.Journal.Record(events.Warning, "backup-damaged", "", fmt.Sprintf("no space is freed in target %s while it has a damaged record: %s removes the record", target.Name, removeDamagedCommand(keys[0])))
	}
	b.lastPrune.Store(repoKey, time.Now())
	b.needsPrune.Delete(target.Name)
	return err
}

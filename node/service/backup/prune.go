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
	"vmctl/node/state"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/snapshot/schedule"
	"vmctl/vm/localtime"
)

// PrunePlace removes expired backups and unreferenced data from a target.
func (m *Maintainer) PrunePlace(ctx context.Context, targetName string, o api.BackupPruneOptions,
	progress func(api.BackupProgress),
) (work api.BackupProgress, err error) {
	target, err := m.catalog.target(targetName)
	if err != nil {
		return work, err
	}
	work.Place, work.Phase = target.Name, api.BackupPruning
	progress(work)
	result, err := m.prune(ctx, target, o)
	if err == nil && target.Lock > 0 && !o.DryRun { // the prune has only hidden its files
		var expiry repository.ExpiryResult
		expiry, err = m.inspectLocks(ctx, target, true)
		result.FreedBytes, result.LockedBytes = expiry.Freed, expiry.Locked
	}
	if err != nil {
		return work, targetError("prune target "+target.Name, err)
	}
	work.Pruned, work.Phase, work.Progress = &result, api.SnapshotDone, 1
	return work, nil
}

// prune applies retention to a target and frees the space of unreferenced data.
func (m *Maintainer) prune(ctx context.Context, target records.BackupTarget, o api.BackupPruneOptions) (result api.BackupPruneResult, err error) {
	if err := m.requireComplete(ctx, target, true, !o.DryRun); err != nil {
		return result, err
	}
	result, err = m.applyRetention(ctx, target, o)
	if err != nil || o.DryRun {
		return result, err
	}
	r, err := m.repos.get(ctx, target)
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
func (m *Maintainer) applyRetention(ctx context.Context, target records.BackupTarget, o api.BackupPruneOptions) (result api.BackupPruneResult, err error) {
	list, _, err := m.targets.listReadable(ctx, target)
	if err != nil {
		return result, err
	}
	if o.VM != "" {
		if list = m.targets.filterByGuest(list, o.VM); len(list) == 0 {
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
	plans, err := m.catalog.plans(target.Name)
	if err != nil {
		return result, err
	}
	results, err := m.catalog.testResults(target.Name)
	if err != nil {
		return result, err
	}
	inUse := m.backupsInUse()
	series := map[[2]string][]storedBackup{}
	for _, t := range list {
		key := [2]string{t.VM, t.origin.ID}
		series[key] = append(series[key], t)
	}
	result.Removed = []api.Backup{}
	for _, backups := range series {
		vm := backups[0].VM
		rules := retention{policy: o.Keep, results: results}
		if plan := matchPlan(plans, vm); o.Keep == (schedule.Policy{}) && plan != nil && m.guestExists(vm) {
			rules = retention{policy: plan.Keep, results: results, bySchedule: true, calendar: plan.Schedule}
		}
		expired := slices.DeleteFunc(rules.expired(backups, time.Now()), func(t storedBackup) bool { return inUse[t.ID] })
		if len(expired) > 0 && !o.DryRun {
			expired, err = m.withIntactSuccessor(ctx, backups, expired)
			if err != nil {
				return result, err
			}
			inUse = m.backupsInUse() // the verification has taken time
			expired = slices.DeleteFunc(expired, func(t storedBackup) bool { return inUse[t.ID] })
		}
		result.Kept += len(backups) - len(expired)
		for _, t := range expired {
			if !o.DryRun {
				if err := t.store.Remove(ctx, t.Key); err != nil && !errors.Is(err, repository.ErrNotFound) {
					return result, err
				}
				m.Journal.Record(events.Info, "backup-removed", t.Spec.Name, removedText(t, ""))
			}
			result.Removed = append(result.Removed, t.view())
		}
	}
	slices.SortFunc(result.Removed, func(x, y api.Backup) int { return x.Time.Compare(y.Time.Time) })
	return result, nil
}

// guestExists reports whether the guest exists in this cluster. Backups of other guests may belong
// to another cluster, or be all that remains of a deleted guest.
func (m *Maintainer) guestExists(vm string) bool { return m.Guests.Get(vm) != nil }

// expiredBackups returns the backups of one guest that policy does not retain.
//   - The newest backup that passed a restore test is retained; one that failed, or is suspect, does not
//     count as good.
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
	zone := localtime.Zone()
	for i, t := range ordered {
		if isInFuture(t.Time, now) {
			continue
		}
		mayBeNewest := doubtful && !t.superseded && (t.misdated || t.Time.Equal(latestDate))
		s := schedule.RetentionCandidate{ID: t.Key, Sequence: i, Time: t.Time.In(zone), Restorable: !t.isSuspect, Held: mayBeNewest || (bySchedule && isDescribedByUser(t.Record))}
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

// isDescribedByUser ignores the description that the schedules of release 0.5.0 gave to backups.
func isDescribedByUser(backup snapshot.Record) bool {
	return backup.Description != "" && backup.Description != "not quiesced"
}

// pruneInterval is the minimum time between automatic searches for unreferenced data, which read
// much of the repository's metadata.
const pruneInterval = 20 * time.Hour

// pruneAfterBackup applies a guest's retention policy after a new backup, and frees space at most
// once per pruneInterval.
func (m *Maintainer) pruneAfterBackup(ctx context.Context, target records.BackupTarget, vm string) error {
	if err := m.requireComplete(ctx, target, false, true); err != nil {
		if apiErr := api.AsError(err); apiErr.Code == api.Unsafe {
			text := fmt.Sprintf("retention and pruning are suspended in target %s: %s. %s", target.Name, apiErr.Message, apiErr.Hint)
			m.Journal.RecordThrottled(events.Warning, "backup-damaged", "", text)
			return nil
		}
		return err
	}
	result, err := m.applyRetention(ctx, target, api.BackupPruneOptions{VM: vm})
	if err != nil {
		return err
	}
	if len(result.Removed) > 0 {
		m.needsPrune.Store(target.Name, true)
	}
	r, err := m.repos.get(ctx, target)
	if err != nil {
		return err
	}
	repoKey := target.Name + "/" + r.ID() // removable disks that are swapped at the target's path each have their own prune time
	freed, _ := m.lastPrune.Load(repoKey)
	last, _ := freed.(time.Time)
	if _, unused := m.needsPrune.Load(target.Name); !unused || time.Since(last) < pruneInterval {
		return nil
	}
	if _, err = r.Prune(ctx); errors.Is(err, repository.ErrPruneRunning) {
		return nil
	}
	if keys := snapshot.UnreadableSnapshotKeys(err); len(keys) > 0 {
		text := fmt.Sprintf("no space is freed in target %s while it has a damaged record: %s removes the record", target.Name, removeDamagedCommand(keys[0]))
		m.Journal.Record(events.Warning, "backup-damaged", "", text)
	}
	m.lastPrune.Store(repoKey, time.Now())
	m.needsPrune.Delete(target.Name)
	return err
}

// neededBackup is a backup without which a guest's restore cannot end.
type neededBackup struct {
	target, id, key string
	why             string // completes a sentence that begins with the guest's name
}

func backupNeededBy(now state.State) (_ neededBackup, found bool) {
	if from := now.Record().InstantRestore; from != nil && !from.Complete {
		return neededBackup{from.Target, from.Backup, from.Key, "is still streaming its disks"}, true
	}
	if from := now.PendingRestore(); from != nil && from.Memory && from.Target != "" && len(from.From) > 0 {
		return neededBackup{from.Target, from.From[0], from.Snapshot, "has yet to load its memory"}, true
	}
	return neededBackup{}, false
}

// backupsInUse returns the IDs of the backups that must not be deleted, because guests need them.
func (m *Maintainer) backupsInUse() map[string]bool {
	ids := map[string]bool{}
	for _, g := range m.Guests.List() {
		if needed, found := backupNeededBy(g.State()); found {
			ids[needed.id] = true
		}
		for _, a := range g.Spec().Attachments {
			ids[a.Snapshot] = ids[a.Snapshot] || a.Store != ""
		}
	}
	return ids
}

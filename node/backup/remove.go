package backup

import (
	"context"
	"fmt"
	"slices"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
)

// RemoveBackup removes a backup and returns its description. The next prune frees the backup's
// space.
func (b *Manager) RemoveBackup(ctx context.Context, guestName, backupID string, o api.BackupRemoveOptions) (api.Backup, error) {
	if backupID == "" {
		return api.Backup{}, api.Errorf(api.Usage, "the backup is missing")
	}
	all, unreachable, err := b.listTargets(ctx, "")
	if err != nil {
		return api.Backup{}, err
	}
	if target := targetOfDamaged(unreachable, backupID, o.Place); target != "" {
		return api.Backup{ID: backupID, Place: target, Disks: []api.SnapshotDisk{}}, targetError("remove record "+backupID, removeDamagedBackup(ctx, b, target, backupID, all))
	}
	if removed, err := abandonMissing(ctx, b, backupID, o.Place, all, unreachable); err != nil || removed.ID != "" {
		return api.Backup{ID: backupID, Place: removed.target.Name, Disks: []api.SnapshotDisk{}}, err
	}
	found, err := b.selectBackup(ctx, guestName, api.BackupRestoreOptions{ID: backupID, Place: o.Place})
	if err != nil {
		return api.Backup{}, err
	}
	op := fmt.Sprintf("remove backup %s of %s", found.ID[:min(shortIDLength, len(found.ID))], found.Spec.Name)
	if b.backupsInUse()[found.ID] {
		return api.Backup{}, api.Errorf(api.Conflict, "%s: a guest is still streaming its disks from this backup", op).WithHint("`vmctl vm ls` shows which guest, and its progress.")
	}
	others := slices.DeleteFunc(all, func(t storedBackup) bool {
		return t.VM != found.VM || t.Key == found.Key && t.target.Name == found.target.Name
	})
	if i := slices.IndexFunc(others, func(t storedBackup) bool { return t.ID == found.ID }); i >= 0 && o.Place == "" {
		return api.Backup{}, api.Errorf(api.Usage, "%s: it is in %s and in %s", op, found.target.Name, others[i].target.Name).WithHint("Select the target with --from TARGET.")
	}
	remaining, err := goodBackups(b, slices.DeleteFunc(slices.Clone(others), func(t storedBackup) bool { return t.origin != found.origin }))
	if err != nil {
		return api.Backup{}, err
	}
	if was, err := goodBackups(b, []storedBackup{found}); err != nil {
		return api.Backup{}, err
	} else if len(was) > 0 && len(remaining) == 0 && !o.Force {
		hint := "Back the guest up first: `vmctl backup run`. --force removes the backup anyway."
		if found.foreign {
			hint = fmt.Sprintf("Its origin is %s, not this cluster. --force removes it anyway.", found.origin)
		}
		if len(unreachable) > 0 {
			hint = "Other backups may exist in targets that cannot be read now: see `vmctl backup target ls`. " + hint
		}
		return api.Backup{}, api.Errorf(api.Unsafe, "%s: it is the last good one", op).WithHint("%s", hint)
	}
	if err := found.store.Remove(ctx, found.Key); err != nil {
		return api.Backup{}, targetError(op, err)
	}
	b.needsPrune.Store(found.target.Name, true)
	b.Journal.Record(events.Info, "backup-removed", found.Spec.Name, removedText(found, " by its user"))
	return found.view(), forgetBackup(b, found, others)
}

// goodBackups returns the backups in list that have failed neither a check nor a restore test.
func goodBackups(b *Manager, list []storedBackup) (good []storedBackup, err error) {
	results := map[string][]records.BackupStatus{}
	for _, t := range list {
		if results[t.target.Name] == nil {
			if results[t.target.Name], err = testResults(b, t.target.Name); err != nil {
				return nil, err
			}
		}
		if !slices.ContainsFunc(results[t.target.Name], func(r records.BackupStatus) bool {
			return r.RestoreTest != nil && r.RestoreTest.ID == t.ID && r.RestoreTest.Failed != ""
		}) {
			good = append(good, t)
		}
	}
	return good, nil
}

// forgetBackup removes the Catalog's references to a deleted backup. others are the guest's
// remaining backups.
func forgetBackup(b *Manager, removed storedBackup, others []storedBackup) error {
	rows, err := b.Catalog.guestStatuses(removed.VM)
	if err != nil {
		return err
	}
	var row records.BackupStatus
	for _, r := range rows {
		if r.Target == removed.target.Name {
			row = r
		}
	}
	if row.RestoreTest != nil && row.RestoreTest.ID == removed.ID {
		err = b.Catalog.remove(records.RestoreTestKey(removed.VM, removed.target.Name))
	}
	if err != nil || row.LastID != removed.ID {
		return err
	}
	var last storedBackup
	for _, t := range inOrderTaken(others) {
		if t.target.Name == removed.target.Name && !t.foreign {
			last = t.storedBackup
		}
	}
	return b.Catalog.updateStatus(removed.VM, removed.target.Name, func(r *records.BackupStatus) { r.Last, r.LastID, r.Sequence = last.Time, last.ID, 0 })
}

package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/snapshot"
)

// RemoveBackup removes a backup and returns its description. The next prune frees the backup's
// space.
func (m *Maintainer) RemoveBackup(ctx context.Context, guestName, backupID string, o api.BackupRemoveOptions) (api.Backup, error) {
	if backupID == "" {
		return api.Backup{}, api.Errorf(api.Usage, "the backup is missing")
	}
	all, unreachable, err := m.targets.listTargets(ctx, "")
	if err != nil {
		return api.Backup{}, err
	}
	if target := targetOfDamaged(unreachable, backupID, o.Place); target != "" {
		err := m.removeDamagedBackup(ctx, target, backupID, all)
		return api.Backup{ID: backupID, Place: target, Disks: []api.SnapshotDisk{}}, targetError("remove record "+backupID, err)
	}
	if removed, err := m.abandonMissing(ctx, backupID, o.Place, all, unreachable); err != nil || removed.ID != "" {
		return api.Backup{ID: backupID, Place: removed.target.Name, Disks: []api.SnapshotDisk{}}, err
	}
	found, err := m.targets.selectBackup(ctx, guestName, api.BackupRestoreOptions{ID: backupID, Place: o.Place})
	if err != nil {
		return api.Backup{}, err
	}
	op := fmt.Sprintf("remove backup %s of %s", found.ID[:min(shortIDLength, len(found.ID))], found.Spec.Name)
	if m.backupsInUse()[found.ID] {
		return api.Backup{}, api.Errorf(api.Conflict, "%s: a guest is still streaming its disks from this backup, has one attached, or will load its memory at its start", op).
			WithHint("`vmctl vm ls` shows which guest, and its progress.")
	}
	others := slices.DeleteFunc(all, func(t storedBackup) bool {
		return t.VM != found.VM || t.Key == found.Key && t.target.Name == found.target.Name
	})
	if i := slices.IndexFunc(others, func(t storedBackup) bool { return t.ID == found.ID }); i >= 0 && o.Place == "" {
		return api.Backup{}, api.Errorf(api.Usage, "%s: it is in %s and in %s", op, found.target.Name, others[i].target.Name).
			WithHint("Select the target with --from TARGET.")
	}
	remaining, err := m.catalog.goodBackups(slices.DeleteFunc(slices.Clone(others), func(t storedBackup) bool { return t.origin != found.origin }))
	if err != nil {
		return api.Backup{}, err
	}
	if was, err := m.catalog.goodBackups([]storedBackup{found}); err != nil {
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
	m.needsPrune.Store(found.target.Name, true)
	m.Journal.Record(events.Info, "backup-removed", found.Spec.Name, removedText(found, " by its user"))
	return found.view(), m.catalog.forgetBackup(found, others)
}

// removeDamagedCommand returns the command line that removes an unreadable backup record. The
// record's guest is unknown, so "damaged" is only a placeholder for the guest argument.
func removeDamagedCommand(key string) string { return "`vmctl backup rm damaged " + key + "`" }

// targetOfDamaged returns the name of the backup target in which the record with the given key is
// unreadable, or "". unreachable maps each target to the error from listing it. If from is not
// empty, only that target is considered.
func targetOfDamaged(unreachable map[string]error, key, from string) string {
	for target, cause := range unreachable {
		if (from == "" || from == target) && slices.Contains(snapshot.UnreadableSnapshotKeys(cause), key) {
			return target
		}
	}
	return ""
}

// removeDamagedBackup removes an unreadable backup record from a target. others are the readable
// backups.
func (m *Maintainer) removeDamagedBackup(ctx context.Context, target, key string, others []storedBackup) error {
	for _, g := range m.Guests.List() {
		if needed, found := backupNeededBy(g.State()); found && needed.key == key {
			return api.Errorf(api.Conflict, "%s %s from that backup", g.Name(), needed.why)
		}
	}
	store, err := m.repos.OpenTargetStore(ctx, target)
	if err != nil {
		return err
	}
	if err := store.Remove(ctx, key); err != nil {
		return err
	}
	m.needsPrune.Store(target, true)
	m.Journal.Record(events.Info, "backup-removed", "", fmt.Sprintf("the damaged record %s is removed from target %s by its user", key, target),
		records.DetailTarget, target, records.DetailUnlisted, key)
	rows, err := m.catalog.guestStatuses("")
	for _, r := range rows { // the record's guest is unknown, so check whether any guest's newest backup is now gone
		remaining := slices.DeleteFunc(slices.Clone(others), func(t storedBackup) bool { return t.VM != r.VM || t.target.Name != target })
		if r.Target == target && r.LastID != "" && !slices.ContainsFunc(remaining, func(t storedBackup) bool { return t.ID == r.LastID }) {
			var removed storedBackup
			removed.VM, removed.ID, removed.target.Name = r.VM, r.LastID, target
			err = errors.Join(err, m.catalog.forgetBackup(removed, remaining))
		}
	}
	return err
}

// abandonMissing gives up on a lost backup. It finds the first reachable target from which the
// backup with the given ID is missing. It then removes the backup from both lists that expect it:
// the target's own catalog and the cluster's Catalog. all are the backups that exist. The result
// has an empty ID if the backup is not missing anywhere.
func (m *Maintainer) abandonMissing(ctx context.Context, id, from string, all []storedBackup, unreachable map[string]error) (removed storedBackup, err error) {
	targets, err := m.catalog.targets()
	if err != nil {
		return removed, err
	}
	statuses, err := m.catalog.guestStatuses("")
	if err != nil {
		return removed, err
	}
	for _, p := range targets {
		exists := slices.ContainsFunc(all, func(t storedBackup) bool { return t.target.Name == p.Name && t.ID == id })
		if from != "" && from != p.Name || unreachable[p.Name] != nil || exists {
			continue
		}
		missing, err := m.targets.missingBackups(ctx, p)
		if err != nil {
			return removed, err
		}
		if i := slices.IndexFunc(missing, func(l catalogEntry) bool { return l.id == id }); i >= 0 {
			r, err := m.repos.get(ctx, p)
			if err == nil {
				err = r.ForgetMissingSnapshots(ctx, missing[i].CatalogEntry)
			}
			if err != nil {
				return removed, targetError("forget missing backup "+id, err)
			}
			removed.VM = missing[i].Guest
		} else if i := slices.IndexFunc(statuses, func(r records.BackupStatus) bool { return r.Target == p.Name && r.LastID == id }); i >= 0 {
			removed.VM = statuses[i].VM
		} else {
			continue
		}
		removed.ID, removed.target.Name = id, p.Name
		m.Journal.Record(events.Info, "backup-removed", "", fmt.Sprintf("the missing backup %s in target %s was forgotten at the user's request", id, p.Name))
		return removed, m.catalog.forgetMissing(p.Name, removed.VM, id, all)
	}
	return removed, nil
}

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

// listReadable returns the readable backups in a target, and the keys of its unreadable records.
func listReadable(ctx context.Context, b *Manager, p records.BackupTarget) (list []storedBackup, damaged []string, err error) {
	list, err = b.listTarget(ctx, p)
	if damaged = snapshot.UnreadableSnapshotKeys(err); len(damaged) > 0 {
		err = nil
	}
	return list, damaged, err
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
// backups. The wording of the logged event must not change, because unlistedRemovals searches the
// event log for it.
func removeDamagedBackup(ctx context.Context, b *Manager, target, key string, others []storedBackup) error {
	for _, g := range b.Guests.List() {
		if from := g.State().Record().InstantRestore; from != nil && !from.Complete && from.Key == key {
			return api.Errorf(api.Conflict, "%s is still streaming its disks from that backup", g.Name())
		}
	}
	store, err := b.OpenTargetStore(ctx, target)
	if err != nil {
		return err
	}
	if err := store.Remove(ctx, key); err != nil {
		return err
	}
	b.needsPrune.Store(target, true)
	b.Journal.Record(events.Info, "backup-removed", "", fmt.Sprintf("the damaged record %s is removed from place %s by its user", key, target))
	rows, err := b.Catalog.guestStatuses("")
	for _, r := range rows { // the record's guest is unknown, so check whether any guest's newest backup is now gone
		remaining := slices.DeleteFunc(slices.Clone(others), func(t storedBackup) bool { return t.VM != r.VM || t.target.Name != target })
		if r.Target == target && r.LastID != "" && !slices.ContainsFunc(remaining, func(t storedBackup) bool { return t.ID == r.LastID }) {
			var removed storedBackup
			removed.VM, removed.ID, removed.target.Name = r.VM, r.LastID, target
			err = errors.Join(err, forgetBackup(b, removed, remaining))
		}
	}
	return err
}

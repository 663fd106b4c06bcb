package backup

import (
	"context"
	"fmt"
	"slices"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
)

// RemoveBackup implements api.BackupKeeper. The next prune frees the backup's space.
func (b *Backups) RemoveBackup(ctx context.Context, name, id string, o api.BackupRemoveOptions) (api.Backup, error) {
	if id == "" {
		return api.Backup{}, api.Errorf(api.Usage, "the backup is missing")
	}
	all, away, err := b.all(ctx, "")
	if err != nil {
		return api.Backup{}, err
	}
	if place := damagedIn(away, id, o.Place); place != "" {
		return api.Backup{ID: id, Place: place, Disks: []api.SnapshotDisk{}}, explain("remove record "+id, removeDamaged(ctx, b, place, id, all))
	}
	if gone, err := giveUp(ctx, b, id, o.Place, all, away); err != nil || gone.ID != "" {
		return api.Backup{ID: id, Place: gone.place.Name, Disks: []api.SnapshotDisk{}}, err
	}
	found, err := b.choose(ctx, name, api.BackupRestoreOptions{ID: id, Place: o.Place})
	if err != nil {
		return api.Backup{}, err
	}
	what := fmt.Sprintf("remove backup %s of %s", found.ID[:min(trialID, len(found.ID))], found.Spec.Name)
	if b.lent()[found.ID] {
		return api.Backup{}, api.Errorf(api.Conflict, "%s: a guest still gets its disks from there", what).WithHint("`vmctl vm ls` says which, and how far that is.")
	}
	others := slices.DeleteFunc(all, func(t there) bool { return t.VM != found.VM || t.Key == found.Key && t.place.Name == found.place.Name })
	if i := slices.IndexFunc(others, func(t there) bool { return t.ID == found.ID }); i >= 0 && o.Place == "" {
		return api.Backup{}, api.Errorf(api.Usage, "%s: it is in %s and in %s", what, found.place.Name, others[i].place.Name).WithHint("Say from which one: --from PLACE.")
	}
	left, err := good(b, slices.DeleteFunc(slices.Clone(others), func(t there) bool { return t.origin != found.origin }))
	if err != nil {
		return api.Backup{}, err
	}
	if was, err := good(b, []there{found}); err != nil {
		return api.Backup{}, err
	} else if len(was) > 0 && len(left) == 0 && !o.Force {
		hint := "Back the guest up first: `vmctl backup run`. --force removes it all the same."
		if found.foreign {
			hint = fmt.Sprintf("Its origin is %s, not this cluster. --force removes it all the same.", found.origin)
		}
		if len(away) > 0 {
			hint = "There may be others in places that cannot be read now: see `vmctl backup place ls`. " + hint
		}
		return api.Backup{}, api.Errorf(api.Unsafe, "%s: it is the last good one", what).WithHint("%s", hint)
	}
	if err := found.shelf.Remove(ctx, found.Key); err != nil {
		return api.Backup{}, explain(what, err)
	}
	b.unused.Store(found.place.Name, true)
	b.Commands.Journal.Record(events.Info, "backup-removed", found.Spec.Name, removedText(found, " by its user"))
	return found.view(), unlist(b, found, others)
}

// goodBackups returns the backups in list that have failed neither a check nor a restore test.
func good(b *Backups, list []there) (good []there, err error) {
	known := map[string][]records.BackupGuest{}
	for _, t := range list {
		if known[t.place.Name] == nil {
			if known[t.place.Name], err = judged(b, t.place.Name); err != nil {
				return nil, err
			}
		}
		if !slices.ContainsFunc(known[t.place.Name], func(r records.BackupGuest) bool { return r.Tried != nil && r.Tried.ID == t.ID && r.Tried.Failed != "" }) {
			good = append(good, t)
		}
	}
	return good, nil
}

// forgetBackup removes the Catalog's references to a deleted backup. others are the guest's
// remaining backups, oldest first.
func unlist(b *Backups, gone there, others []there) error {
	rows, err := b.Book.guests(gone.VM)
	if err != nil {
		return err
	}
	var row records.BackupGuest
	for _, r := range rows {
		if r.Place == gone.place.Name {
			row = r
		}
	}
	if row.Tried != nil && row.Tried.ID == gone.ID {
		err = b.Book.forget(records.BackupTrialKey(gone.VM, gone.place.Name))
	}
	if err != nil || row.LastID != gone.ID {
		return err
	}
	var last there
	for _, t := range others {
		if t.place.Name == gone.place.Name && !t.foreign {
			last = t
		}
	}
	return b.Book.note(gone.VM, gone.place.Name, func(r *records.BackupGuest) { r.Last, r.LastID = last.Time, last.ID })
}

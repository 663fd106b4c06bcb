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
func readable(ctx context.Context, b *Backups, p records.BackupPlace) (list []there, damaged []string, err error) {
	list, err = b.in(ctx, p)
	if damaged = snapshot.Unreadable(err); len(damaged) > 0 {
		err = nil
	}
	return list, damaged, err
}

// removeDamagedCommand returns the command that removes an unreadable record. The record's guest is
// unknown, so "damaged" is only a placeholder for the guest argument.
func removal(key string) string { return "`vmctl backup rm damaged " + key + "`" }

// targetOfDamaged returns the name of the target whose listing error reports key as unreadable, or
// "".
func damagedIn(away map[string]error, key, from string) string {
	for place, why := range away {
		if (from == "" || from == place) && slices.Contains(snapshot.Unreadable(why), key) {
			return place
		}
	}
	return ""
}

// removeDamagedBackup removes an unreadable record from a target. others are the readable backups.
// The wording of the event is fixed, because unlistedRemoval matches it.
func removeDamaged(ctx context.Context, b *Backups, place, key string, others []there) error {
	for _, g := range b.Commands.Guests.List() {
		if from := g.Now().Record.Filling; from != nil && !from.Whole && from.Key == key {
			return api.Errorf(api.Conflict, "%s still gets its disks from there", g.Name())
		}
	}
	shelf, err := b.Shelf(ctx, place)
	if err != nil {
		return err
	}
	if err := shelf.Remove(ctx, key); err != nil {
		return err
	}
	b.unused.Store(place, true)
	b.Commands.Journal.Record(events.Info, "backup-removed", "", fmt.Sprintf("the damaged record %s is removed from place %s by its user", key, place))
	rows, err := b.Book.guests("")
	for _, r := range rows { // the record may have been any guest's newest backup
		left := slices.DeleteFunc(slices.Clone(others), func(t there) bool { return t.VM != r.VM || t.place.Name != place })
		if r.Place == place && r.LastID != "" && !slices.ContainsFunc(left, func(t there) bool { return t.ID == r.LastID }) {
			var gone there
			gone.VM, gone.ID, gone.place.Name = r.VM, r.LastID, place
			err = errors.Join(err, unlist(b, gone, left))
		}
	}
	return err
}

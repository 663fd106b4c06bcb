package backups

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
)

// missing are guests whose newest backup was written to a place, is not there, and was not removed by this
// cluster. Where a record is damaged that may be it, and is told as such.
func missing(ctx context.Context, b *Backups, place records.BackupPlace) ([]records.BackupGuest, error) {
	known, err := b.Book.guests("") // first: a backup is in its place before it is known
	if err != nil {
		return nil, err
	}
	list, damaged, err := readable(ctx, b, place)
	if err != nil || len(damaged) > 0 {
		return nil, err
	}
	return slices.DeleteFunc(known, func(r records.BackupGuest) bool {
		return r.Place != place.Name || r.LastID == "" || slices.ContainsFunc(list, func(t there) bool { return t.ID == r.LastID })
	}), nil
}

func sayMissing(b *Backups, r records.BackupGuest) string {
	name := r.VM
	if g := b.Commands.Guests.Get(r.VM); g != nil {
		name = g.Name()
	}
	return fmt.Sprintf("the backup of %s of %s is missing, and was not removed by this cluster: put its record back, or give it up with `vmctl backup rm %s %s`",
		name, r.Last.Local().Format(time.DateTime), name, r.LastID)
}

// hasRecords refuses a place that lacks some, as a copy does that is not finished: their blocks do not
// seem to be needed.
func hasRecords(ctx context.Context, b *Backups, place records.BackupPlace) error {
	gone, err := missing(ctx, b, place) // first: it tells of a place that is away
	if err != nil {
		return err
	}
	if path, isDirectory := strings.CutPrefix(place.URL, directoryKind); isDirectory {
		path = filepath.Join(path, "snapshots")
		if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
			return api.Errorf(api.Unsafe, "%s is missing, so it is not known which blocks are needed", path).WithHint("Put that directory back. If the place has no backups, make an empty one.")
		}
	}
	if len(gone) > 0 {
		return api.Errorf(api.Unsafe, "%s", sayMissing(b, gone[0]))
	}
	return nil
}

// giveUp forgets the backup of that ID where it is missing. all are those that there are; nothing is known of
// the places that are away.
func giveUp(b *Backups, id, from string, all []there, away map[string]error) (gone there, err error) {
	known, err := b.Book.guests("")
	for _, r := range known {
		left := slices.DeleteFunc(slices.Clone(all), func(t there) bool { return t.VM != r.VM || t.place.Name != r.Place })
		if r.LastID != id || from != "" && from != r.Place || away[r.Place] != nil || slices.ContainsFunc(left, func(t there) bool { return t.ID == id }) {
			continue
		}
		gone.VM, gone.ID, gone.place.Name = r.VM, id, r.Place
		b.Commands.Journal.Record(events.Info, "backup-removed", "", fmt.Sprintf("backup %s, which is missing in place %s, is given up by its user", id, r.Place))
		return gone, unlist(b, gone, left)
	}
	return gone, err
}

package backup

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
)

// selectBackup returns the guest's backup that matches the requested ID prefix, or else the newest
// backup from the preferred origin.
func (b *Backups) choose(ctx context.Context, name string, o api.BackupRestoreOptions) (there, error) {
	found, _, err := b.chooseAndWarn(ctx, name, o)
	return found, err
}

// selectWithWarnings is like selectBackup, but also returns warnings when the user may have
// expected a different backup.
func (b *Backups) chooseAndWarn(ctx context.Context, name string, o api.BackupRestoreOptions) (newest there, warnings []string, err error) {
	list, away, err := b.all(ctx, o.Place)
	if err != nil {
		return newest, nil, err
	}
	if o.ID != "" {
		list = slices.DeleteFunc(list, func(t there) bool { return !strings.HasPrefix(t.ID, strings.ToUpper(o.ID)) && t.Name != o.ID })
	}
	if o.Origin != "" && len(list) > 0 {
		if list, err = fromOrigin(list, o.Origin); err != nil {
			return newest, nil, err
		}
	}
	list = b.of(list, name) // after the ID filter: the ID may belong to a former guest of this name
	if len(list) == 0 {
		return newest, nil, b.noBackup(ctx, name, o, away)
	}
	candidates := list
	if o.ID == "" && o.Origin == "" {
		if candidates, err = b.preferred(list, name); err != nil {
			return newest, nil, err
		}
	}
	newest = last(candidates)
	for _, t := range candidates {
		if t.VM != newest.VM {
			return there{}, nil, api.Errorf(api.Conflict, "there are backups of several guests that were named %s", name).WithHint("Give the UUID of one: `vmctl backup ls --output json` has them.")
		}
		if o.ID != "" && t.ID != newest.ID {
			return there{}, nil, api.Errorf(api.Conflict, "the IDs of several backups of %s begin with %s", name, o.ID).WithHint("Give more of it.")
		}
	}
	if o.ID != "" {
		return newest, nil, nil
	}
	if err := b.noneMissingAfter(ctx, newest, o.Place, away); err != nil {
		return there{}, nil, err
	}
	if other := list[len(list)-1]; other.origin != newest.origin && other.VM == newest.VM {
		warnings = append(warnings, fmt.Sprintf("this cluster's own backup is used; origin %s has a newer one, of %s, which --origin takes", other.origin, other.Time.Local().Format(time.DateTime)))
	}
	if newest.foreign {
		if o.Origin == "" {
			warnings = append(warnings, fmt.Sprintf("the backup is not this cluster's: its origin is %s", newest.origin))
		}
		return newest, warnings, nil
	}
	rows, err := b.Book.guests(newest.VM)
	if err != nil {
		return there{}, nil, err
	}
	for _, r := range rows {
		if away[r.Place] == nil && (o.Place == "" || o.Place == r.Place) && r.Last.After(newest.Time) && !slices.ContainsFunc(list, func(t there) bool { return t.ID == r.LastID }) {
			warnings = append(warnings, absentText(newest.Spec.Name, r))
		}
	}
	return newest, warnings, b.isNewest(newest, away)
}

// noBackupError returns the error that explains why no backup of the guest was found.
func (b *Backups) noBackup(ctx context.Context, name string, o api.BackupRestoreOptions, away map[string]error) error {
	for _, err := range away {
		return explain("look for backups of "+name, err)
	}
	if o.ID != "" || o.Origin != "" {
		return api.Errorf(api.NotFound, "there is no such backup of %s", name).WithHint("`vmctl backup ls` lists all backups.")
	}
	if l, place := b.findMissing(ctx, o.Place, away, func(l listed) bool { return l.name == name || l.Guest == name }); place != "" {
		return api.Errorf(api.NotFound, "%s is missing in place %s", l, place).WithHint("%s", acceptHint(place))
	}
	return api.Errorf(api.NotFound, "there is no backup of %s", name).WithHint("`vmctl backup ls` lists all backups. If it is in a place that this node does not know, add that: `vmctl backup place add`.")
}

// checkNoNewerMissing fails if the record of a newer backup from the same origin is missing.
func (b *Backups) noneMissingAfter(ctx context.Context, found there, from string, away map[string]error) error {
	l, place := b.findMissing(ctx, from, away, func(l listed) bool {
		return l.Guest == found.VM && l.Time.After(found.Time) && (l.originID == found.origin.ID || l.originID == found.provenance.Origin.ID)
	})
	if place == "" {
		return nil
	}
	return api.Errorf(api.Conflict, "the newest backup of %s is missing in place %s: %s", found.Spec.Name, place, l).
		WithHint("If the place is a copy, let the copy finish. The newest that can be had is of %s: --id %s takes that.", found.Time.Local().Format(time.DateTime), found.ID[:min(8, len(found.ID))])
}

// findMissing returns a missing backup that satisfies match, and the name of its target. The name
// is empty if there is no such backup. Errors are ignored, because an unreadable catalog must not
// prevent a restore.
func (b *Backups) findMissing(ctx context.Context, from string, away map[string]error, match func(listed) bool) (listed, string) {
	places, _ := b.Book.places()
	for _, p := range places {
		if from != "" && from != p.Name || away[p.Name] != nil {
			continue
		}
		missing, _ := b.missingIn(ctx, p)
		for _, l := range slices.Backward(missing) {
			if match(l) {
				return l, p.Name
			}
		}
	}
	return listed{}, ""
}

// newestBackup returns the newest of a guest's backups, which must be sorted oldest first. Ancestry
// overrides timestamps: a backup is older than its descendants even if a clock was wrong.
func last(list []there) there {
	newest := list[len(list)-1]
	for range list {
		came := newest
		for _, t := range list {
			if slices.Contains(t.Before, newest.ID) {
				came = t
			}
		}
		if came.ID == newest.ID {
			break
		}
		newest = came
	}
	return newest
}

// checkNoNewerUnreachable fails if a newer backup is known to be in an unreachable target. A user
// who asks for the newest backup must not silently get an older one.
func (b *Backups) isNewest(found there, away map[string]error) error {
	rows, err := b.Book.guests(found.VM)
	if err != nil {
		return err
	}
	for _, r := range rows {
		if why := away[r.Place]; why != nil && r.Last.After(found.Time) {
			return api.Errorf(api.Unreachable, "the newest backup of %s, of %s, is in place %s, which cannot be read: %s", found.Spec.Name, r.Last.Local().Format(time.DateTime), r.Place, oneLine(why)).
				WithHint("The newest that can be had is of %s, in place %s: --id %s takes that.", found.Time.Local().Format(time.DateTime), found.place.Name, found.ID[:min(8, len(found.ID))])
		}
	}
	return nil
}

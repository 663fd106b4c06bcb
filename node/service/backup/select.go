package backup

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/vm/localtime"
)

// selectBackup returns the guest's backup that matches the requested ID prefix. Without an ID it
// returns the newest backup, preferring this cluster's backups to those of other clusters.
func (ts *Targets) selectBackup(ctx context.Context, name string, o api.BackupRestoreOptions) (storedBackup, error) {
	found, _, err := ts.selectWithWarnings(ctx, name, o)
	return found, err
}

// selectWithWarnings is like selectBackup, but also returns warnings when the user may have
// expected a different backup.
func (ts *Targets) selectWithWarnings(ctx context.Context, name string, o api.BackupRestoreOptions) (newest storedBackup, warnings []string, err error) {
	list, unreachable, err := ts.listTargets(ctx, o.Place)
	if err != nil {
		return newest, nil, err
	}
	if o.ID != "" {
		list = slices.DeleteFunc(list, func(t storedBackup) bool { return !strings.HasPrefix(t.ID, strings.ToUpper(o.ID)) && t.Name != o.ID })
	}
	if o.Origin != "" && len(list) > 0 {
		if list, err = filterByOrigin(list, o.Origin); err != nil {
			return newest, nil, err
		}
	}
	list = ts.filterByGuest(list, name) // filter by guest last, because the backup ID may belong to a deleted guest of the same name
	if len(list) == 0 {
		return newest, nil, ts.noBackupError(ctx, name, o, unreachable)
	}
	candidates := list
	if o.ID == "" && o.Origin == "" {
		if candidates, err = ts.preferredBackups(list, name); err != nil {
			return newest, nil, err
		}
	}
	newest = newestBackup(candidates)
	for _, t := range candidates {
		if t.VM != newest.VM {
			return storedBackup{}, nil, api.Errorf(api.Conflict, "there are backups of several guests named %s", name).
				WithHint("Specify the guest by UUID; `vmctl backup ls --output json` shows the UUIDs.")
		}
		if o.ID != "" && t.ID != newest.ID {
			return storedBackup{}, nil, api.Errorf(api.Conflict, "the IDs of several backups of %s begin with %s", name, o.ID).
				WithHint("Specify a longer ID prefix.")
		}
	}
	if o.ID != "" {
		return newest, nil, nil
	}
	if err := ts.checkNoNewerMissing(ctx, ts.withCurrentName(newest), o.Place, unreachable); err != nil {
		return storedBackup{}, nil, err
	}
	if other := list[len(list)-1]; other.origin != newest.origin && other.VM == newest.VM {
		warnings = append(warnings, fmt.Sprintf("using this cluster's own backup; origin %s has a newer backup from %s, which --origin selects",
			other.origin, localtime.Format(other.Time)))
	}
	if newest.foreign {
		if o.Origin == "" {
			warnings = append(warnings, fmt.Sprintf("the backup is not this cluster's: its origin is %s", newest.origin))
		}
		return newest, warnings, nil
	}
	rows, err := ts.catalog.guestStatuses(newest.VM)
	if err != nil {
		return storedBackup{}, nil, err
	}
	return newest, warnings, checkNoNewerUnreachable(ts.withCurrentName(newest), rows, unreachable)
}

// checkNoNewerAbsent fails if the catalog knows a newer backup than found in a target that can be read and lacks it, as when
// disks rotate. A restore test needs no such check, because it tests what is there.
func (ts *Targets) checkNoNewerAbsent(ctx context.Context, found storedBackup, from string) error {
	rows, err := ts.catalog.guestStatuses(found.VM)
	if err != nil || found.foreign {
		return err
	}

	for _, r := range rows {
		if (from != "" && from != r.Target) || !mayBeNewer(r, found, rows) {
			continue
		}
		list, _, err := ts.listTargets(ctx, r.Target)
		if err != nil {
			return err
		}
		if !slices.ContainsFunc(list, func(t storedBackup) bool { return t.ID == r.LastID }) {
			return api.Errorf(api.Conflict, "%s", absentText(found.Spec.Name, r)).
				WithHint("Mount that disk, or select the newest available backup, from %s, with --id %s.",
					localtime.Format(found.Time), found.ID[:min(shortIDLength, len(found.ID))])
		}
	}
	return nil
}

// noBackupError returns the error that explains why no backup of the guest was found.
func (ts *Targets) noBackupError(ctx context.Context, name string, o api.BackupRestoreOptions, unreachable map[string]error) error {
	for _, err := range unreachable {
		return targetError("look for backups of "+name, err)
	}
	if o.ID != "" || o.Origin != "" {
		return api.Errorf(api.NotFound, "there is no such backup of %s", name).WithHint("`vmctl backup ls` lists all backups.")
	}
	l, target := ts.findMissing(ctx, o.Place, unreachable, func(l catalogEntry) bool { return l.name == name || l.Guest == name })
	if target != nil {
		return api.Errorf(api.NotFound, "%s is missing from target %s", l, target.Name).WithHint("%s", lossHint(*target))
	}
	return api.Errorf(api.NotFound, "there is no backup of %s", name).
		WithHint("`vmctl backup ls` lists all backups. If the backup is in a target that this node does not know, add the target: `vmctl backup target add`.")
}

// checkNoNewerMissing fails if a newer backup than found, of the same guest and from the same
// cluster, has disappeared from its target. The user must not silently get an older backup.
func (ts *Targets) checkNoNewerMissing(ctx context.Context, found storedBackup, from string, unreachable map[string]error) error {
	rows, _ := ts.catalog.guestStatuses(found.VM) // an unreadable catalog must not prevent a restore
	l, target := ts.findMissing(ctx, from, unreachable, func(l catalogEntry) bool {
		newer := l.Time.After(found.Time) || slices.ContainsFunc(rows, func(r records.BackupStatus) bool {
			return l.id != "" && strings.HasPrefix(r.LastID, l.id) && mayBeNewer(r, found, rows)
		})
		return l.Guest == found.VM && newer && (l.originID == found.origin.ID || l.originID == found.provenance.Origin.ID)
	})
	if target == nil {
		return nil
	}
	return api.Errorf(api.Conflict, "the newest backup of %s is missing from target %s: %s", found.Spec.Name, target.Name, l).
		WithHint("If the target is still being copied, wait for the copy to finish. The newest available backup is from %s: select it with --id %s.",
			localtime.Format(found.Time), found.ID[:min(8, len(found.ID))])
}

// findMissing searches the targets for a backup that has disappeared and satisfies match. It also
// returns the target, or nil if it finds none. Errors are ignored, because an unreadable
// catalog must not prevent a restore.
func (ts *Targets) findMissing(ctx context.Context, from string, unreachable map[string]error, match func(catalogEntry) bool) (catalogEntry, *records.BackupTarget) {
	targets, _ := ts.catalog.targets()
	for _, p := range targets {
		if from != "" && from != p.Name || unreachable[p.Name] != nil {
			continue
		}
		missing, _ := ts.missingBackups(ctx, p)
		for _, l := range slices.Backward(missing) {
			if match(l) {
				return l, &p
			}
		}
	}
	return catalogEntry{}, nil
}

// checkNoNewerUnreachable fails if a newer backup is known to be in an unreachable target. A user
// who asks for the newest backup must not silently get an older one.
func checkNoNewerUnreachable(found storedBackup, rows []records.BackupStatus, unreachable map[string]error) error {
	for _, r := range rows {
		if cause := unreachable[r.Target]; cause != nil && mayBeNewer(r, found, rows) {
			return api.Errorf(api.Unreachable, "the newest backup of %s, from %s, is in target %s, which cannot be read: %s",
				found.Spec.Name, localtime.Format(r.Last), r.Target, oneLine(cause)).
				WithHint("The newest available backup is from %s, in target %s: select it with --id %s.",
					localtime.Format(found.Time), found.target.Name, found.ID[:min(8, len(found.ID))])
		}
	}
	return nil
}

// preferredBackups returns the candidates for a restore when the user names neither a backup nor a
// cluster. These are this cluster's own backups. If there are none, all backups in list must come
// from one other cluster.
func (ts *Targets) preferredBackups(list []storedBackup, name string) ([]storedBackup, error) {
	if mine := ownBackups(list); len(mine) > 0 {
		return mine, nil
	}
	const hint = "Choose with --origin or --id. `vmctl backup ls` shows the origin of each backup."
	origins := originsOf(list)
	if len(origins) > 1 {
		return nil, api.Errorf(api.Conflict, "there are backups of %s from several origins, and none from this cluster: %s", name, originsText(origins)).
			WithHint(hint)
	}
	rows, err := ts.catalog.guestStatuses(list[0].VM)
	rows = slices.DeleteFunc(rows, func(r records.BackupStatus) bool { return r.LastID == "" })
	// If the Catalog knows backups of the guest, list must contain one of them. Such a backup
	// counts as another cluster's if this node has left the cluster since.
	found := func(r records.BackupStatus) bool {
		return slices.ContainsFunc(list, func(t storedBackup) bool { return t.ID == r.LastID })
	}
	if len(rows) > 0 && !slices.ContainsFunc(rows, found) {
		return nil, api.Errorf(api.Conflict, "this cluster's backups of %s in target %s were not found, only those from origin %s",
			name, rows[0].Target, origins[0]).
			WithHint(hint)
	}
	return list, err
}

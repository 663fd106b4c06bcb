package backup

import (
	"context"
	"slices"

	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/localtime"
)

// checkNoStandIn fails if found may show only new disks. `apply` gives a new site a dump's guests with their UUIDs and schedules,
// so that site soon has backups of its own, which must not be preferred silently to those with the data.
func (ts *Targets) checkNoStandIn(ctx context.Context, found storedBackup, from string) error {
	if found.foreign || hasRun(found) {
		return nil
	}

	list, _, err := ts.listTargets(ctx, from)
	if err != nil {
		return err
	}
	original, exists := originalOf(found, list)
	if !exists {
		return nil
	}

	return api.Errorf(api.Conflict, "this cluster's backups of %s may have only new disks: none shows it running, or stems from the earlier ones of origin %s",
		found.Spec.Name, original.origin).
		WithHint("Select that origin's newest backup, from %s, with --id %s, or this cluster's, from %s, with --id %s.",
			localtime.Format(original.Time), original.ID[:min(shortIDLength, len(original.ID))],
			localtime.Format(found.Time), found.ID[:min(shortIDLength, len(found.ID))])
}

func hasRun(backup storedBackup) bool { return backup.RunState != string(vm.StateStopped) }

// originalOf returns the newest backup of the cluster that had a guest first, unless this cluster's backups show that it has run
// or restored the guest. list is sorted by age.
func originalOf(found storedBackup, list []storedBackup) (_ storedBackup, exists bool) {
	list = slices.DeleteFunc(slices.Clone(list), func(t storedBackup) bool { return t.VM != found.VM })
	if len(list) == 0 || !list[0].foreign {
		return storedBackup{}, false
	}

	var originals []storedBackup
	for _, t := range list {
		if (t.foreign && slices.Contains(found.Before, t.ID)) || (!t.foreign && hasRun(t)) {
			return storedBackup{}, false
		}
		if t.origin == list[0].origin {
			originals = append(originals, t)
		}
	}
	return newestBackup(originals), true
}

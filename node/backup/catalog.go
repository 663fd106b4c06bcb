package backup

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/store"
)

// Catalog is the cluster's record of backup targets, plans, restore tests and per-guest backup
// status. Its rows are replicated to the peer, and the latest change wins. It is distinct from the
// repository catalog that is stored inside each target.
type Catalog struct {
	DB              *store.DB
	TriggerPeerSync func() // schedules a sync of the rows with the peer
}

// update applies change to a row and stores the result. If change fails, the row is not modified.
func (c *Catalog) update(key string, change func(*records.BackupCatalogEntry) error) error {
	err := c.DB.Update(func(tx *store.Tx) error {
		row, err := records.Backups.Get(tx, key)
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return err
		}
		next := row.Value
		if next.Removed {
			next = records.BackupCatalogEntry{Changed: next.Changed}
		}
		if err := change(&next); err != nil {
			return err
		}
		if next.Changed = time.Now(); !next.Changed.After(row.Value.Changed) { // the peer wrote the row and its clock is ahead, but this change must still be newer
			next.Changed = row.Value.Changed.Add(1)
		}
		_, err = records.Backups.Put(tx, key, next)
		return err
	})
	if err == nil {
		c.TriggerPeerSync()
	}
	return err
}

func (c *Catalog) list(prefix string, each func(records.BackupCatalogEntry)) error {
	return c.DB.View(func(tx *store.Tx) error {
		for row, err := range records.Backups.ScanPrefix(tx, prefix) {
			if err != nil {
				return err
			}
			if !row.Value.Removed {
				each(row.Value)
			}
		}
		return nil
	})
}

// mark sets a flag in the Catalog, by storing an empty row under key.
func (c *Catalog) mark(key string) error {
	return c.update(key, func(*records.BackupCatalogEntry) error { return nil })
}

// marks returns the Catalog's keys that start with prefix. Each such key is a flag that mark has
// set.
func (c *Catalog) marks(prefix string) (map[string]bool, error) {
	keys := map[string]bool{}
	return keys, c.DB.View(func(tx *store.Tx) error {
		for row, err := range records.Backups.ScanPrefix(tx, prefix) {
			if err != nil {
				return err
			}
			keys[row.Key] = true
		}
		return nil
	})
}

// targets returns all backup targets, sorted by name.
func (c *Catalog) targets() (list []records.BackupTarget, err error) {
	err = c.list(records.BackupTargetKey(""), func(r records.BackupCatalogEntry) { list = append(list, *r.Target) })
	slices.SortFunc(list, func(x, y records.BackupTarget) int { return cmp.Compare(x.Name, y.Name) })
	return list, err
}

// target returns the named backup target. An empty name selects the only target, and fails if there
// are several.
func (c *Catalog) target(name string) (records.BackupTarget, error) {
	all, err := c.targets()
	if err != nil {
		return records.BackupTarget{}, err
	}
	if name == "" && len(all) == 1 {
		return all[0], nil
	}
	if i := slices.IndexFunc(all, func(p records.BackupTarget) bool { return p.Name == name }); i >= 0 {
		return all[i], nil
	}
	if len(all) == 0 {
		return records.BackupTarget{}, api.Errorf(api.NotFound, "no backup target is configured").WithHint("Add one: `vmctl backup target add nas dir:/mnt/nas/vmctl`.")
	}
	if name == "" {
		return records.BackupTarget{}, api.Errorf(api.Usage, "there are %d backup targets, and none was specified", len(all)).WithHint("Use --to, or --from. `vmctl backup target ls` lists them.")
	}
	return records.BackupTarget{}, api.Errorf(api.NotFound, "no backup target is named %q", name).WithHint("`vmctl backup target ls` lists them.")
}

// guestStatuses returns a guest's backup status in each target, including its last restore test. An
// empty vm selects all guests.
func (c *Catalog) guestStatuses(vm string) (list []records.BackupStatus, err error) {
	statusPrefix, testPrefix := "guest/", "trial/"
	if vm != "" {
		statusPrefix, testPrefix = records.BackupStatusKey(vm, ""), records.RestoreTestKey(vm, "")
	}
	err = c.list(statusPrefix, func(r records.BackupCatalogEntry) { list = append(list, *r.Guest) })
	if err != nil {
		return nil, err
	}
	err = c.list(testPrefix, func(r records.BackupCatalogEntry) {
		i := slices.IndexFunc(list, func(g records.BackupStatus) bool { return g.VM == r.RestoreTest.VM && g.Target == r.RestoreTest.Target })
		if i < 0 {
			i, list = len(list), append(list, records.BackupStatus{VM: r.RestoreTest.VM, Target: r.RestoreTest.Target})
		}
		list[i].RestoreTest = r.RestoreTest
	})
	return list, err
}

// recordTest stores the result of the latest restore test for a guest and target.
func (c *Catalog) recordTest(test records.RestoreTest) error {
	return c.update(records.RestoreTestKey(test.VM, test.Target), func(r *records.BackupCatalogEntry) error { r.RestoreTest = &test; return nil })
}

// recordCheck stores the result of a target's integrity check: ids are the damaged backups among
// checked. Backups that were not checked keep their damage records, because the user may swap
// removable disks at the target's path, and they may be on another disk.
func (c *Catalog) recordCheck(target string, checked []storedBackup, ids []string) error {
	if err := c.list(records.DamagedBackupsKey(target), func(r records.BackupCatalogEntry) {
		for _, id := range r.Damage.IDs {
			if r.Damage.Target == target && !slices.ContainsFunc(checked, func(t storedBackup) bool { return t.ID == id }) {
				ids = append(ids, id)
			}
		}
	}); err != nil {
		return err
	}
	const maxDamaged = 1000 // limits the list; the oldest IDs are dropped, since their backups were probably deleted
	return c.setDamaged(target, ids[:min(len(ids), maxDamaged)])
}

// setDamaged replaces the list of damaged backups in a target.
func (c *Catalog) setDamaged(target string, ids []string) error {
	if len(ids) == 0 {
		return c.remove(records.DamagedBackupsKey(target))
	}
	return c.update(records.DamagedBackupsKey(target), func(r *records.BackupCatalogEntry) error {
		r.Damage = &records.DamagedBackups{Target: target, IDs: ids}
		return nil
	})
}

// guestStatus returns a guest's backup status in one target.
func (c *Catalog) guestStatus(vm, target string) (r records.BackupStatus, err error) {
	r = records.BackupStatus{VM: vm, Target: target}
	err = c.list(records.BackupStatusKey(vm, target), func(row records.BackupCatalogEntry) {
		if row.Guest.Target == target { // the key prefix also matches targets with longer names
			r = *row.Guest
		}
	})
	return r, err
}

// updateStatus applies change to a guest's backup status in a target.
func (c *Catalog) updateStatus(vm, target string, change func(*records.BackupStatus)) error {
	return c.update(records.BackupStatusKey(vm, target), func(r *records.BackupCatalogEntry) error {
		next := records.BackupStatus{VM: vm, Target: target}
		if r.Guest != nil {
			next = *r.Guest
		}
		change(&next)
		r.Guest = &next
		return nil
	})
}

// remove replaces a row with a tombstone, so that the peer removes the row too.
func (c *Catalog) remove(key string) error {
	return c.update(key, func(r *records.BackupCatalogEntry) error { *r = records.BackupCatalogEntry{Removed: true}; return nil })
}

// plans returns the backup plans of a target.
func (c *Catalog) plans(target string) (list []records.BackupPlan, err error) {
	err = c.list(records.BackupPlanKey(target, ""), func(r records.BackupCatalogEntry) { list = append(list, *r.Plan) })
	return list, err
}

// matchPlan returns the guest's own plan, or else the target's plan for all guests, or else nil.
func matchPlan(plans []records.BackupPlan, vm string) *records.BackupPlan {
	var fallback *records.BackupPlan
	for i := range plans {
		switch plans[i].VM {
		case vm:
			return &plans[i]
		case "":
			fallback = &plans[i]
		}
	}
	return fallback
}

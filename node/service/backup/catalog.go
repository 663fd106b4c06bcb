package backup

import (
	"cmp"
	"errors"
	"net/url"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/backupconfig"
	"vmctl/node/cluster"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/store"
)

// Catalog is the cluster's record of backup targets, plans, restore tests and per-guest backup
// status. Its rows are replicated to all nodes. It is distinct from the
// repository catalog that is stored inside each target.
type Catalog struct {
	db    *store.DB
	peers *cluster.Peers
}

// NewCatalog returns a Catalog whose changes are sent to peers.
func NewCatalog(db *store.DB, peers *cluster.Peers) *Catalog { return &Catalog{db: db, peers: peers} }

// update applies change to a row and stores the result. If change fails, the row is not modified.
func (c *Catalog) update(key string, change func(*records.BackupCatalogEntry) error) error {
	if records.IsBackupSetting(key) {
		return c.peers.ChangeSetting(key, func(current records.Setting) ([]byte, error) {
			next, err := current.AsBackupEntry()
			if next.Removed = false; err == nil {
				err = change(&next)
			}
			return next.AsSetting().Value, err
		})
	}
	err := c.db.Update(func(tx *store.Tx) error {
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
		// If a node whose clock is ahead wrote the row, this change must still be newer.
		if next.Changed = time.Now(); !next.Changed.After(row.Value.Changed) {
			next.Changed = row.Value.Changed.Add(1)
		}
		_, err = records.Backups.Put(tx, key, next)
		return err
	})
	if err == nil {
		c.peers.TriggerSync()
	}
	return err
}

func (c *Catalog) list(prefix string, each func(records.BackupCatalogEntry)) error {
	return c.db.View(func(tx *store.Tx) error {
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
	return keys, c.db.View(func(tx *store.Tx) error {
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
	return list, errors.Join(err, c.addLocks(list))
}

// retiredKeys returns the generated keys that their targets have no more. Those from url come first, and the others count because
// a drive may be mounted elsewhere now.
func (c *Catalog) retiredKeys(url string) ([]string, error) {
	var fromURL, others []string
	add := func(target records.BackupTarget) {
		if target.URL == url {
			fromURL = append(fromURL, target.Key)
		} else {
			others = append(others, target.Key)
		}
	}

	err := c.list(records.RetiredKeyPrefix, func(r records.BackupCatalogEntry) { add(*r.Target) })
	formerErr := c.db.View(func(tx *store.Tx) error {
		rows, err := records.FormerSiteKeys.List(tx, "")
		for _, row := range rows {
			add(row.Value)
		}
		return err
	})
	return append(fromURL, others...), errors.Join(err, formerErr)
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
		return records.BackupTarget{}, api.Errorf(api.NotFound, "no backup target is configured").
			WithCause(model.CauseNoTarget).
			WithHint("Add one: `vmctl backup target add nas dir:/mnt/nas/vmctl`.")
	}
	if name == "" {
		return records.BackupTarget{}, api.Errorf(api.Usage, "there are %d backup targets, and none was specified", len(all)).
			WithHint("Use --to, or --from. `vmctl backup target ls` lists them.")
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

// recordTest stores the result of the latest restore test for a guest and target. A failure does not erase which backup has last passed.
func (c *Catalog) recordTest(test records.RestoreTest) error {
	statuses, err := c.guestStatuses(test.VM)
	if err != nil {
		return err
	}
	var last *records.RestoreTest
	for _, status := range statuses {
		if status.Target == test.Target {
			last = status.RestoreTest
		}
	}

	passedKey := records.PassedTestKey(test.VM, test.Target)
	if test.Failed != "" && last != nil && last.Failed == "" && last.ID != test.ID {
		if err := c.putTest(passedKey, *last); err != nil {
			return err
		}
	}

	err = c.putTest(records.RestoreTestKey(test.VM, test.Target), test)
	if err != nil || test.Failed != "" {
		return err
	}
	return c.remove(passedKey)
}

func (c *Catalog) putTest(key string, test records.RestoreTest) error {
	return c.update(key, func(r *records.BackupCatalogEntry) error {
		r.RestoreTest = &test
		return nil
	})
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

// remove replaces a row with a tombstone, so that the other nodes remove the row too.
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

// scheduledPlans returns the guest's plans that have a schedule, at most one per target.
func (c *Catalog) scheduledPlans(vm string) (list []records.BackupPlan, err error) {
	targets, err := c.targets()
	if err != nil {
		return nil, err
	}
	for _, p := range targets {
		plans, err := c.plans(p.Name)
		if err != nil {
			return nil, err
		}
		if plan := matchPlan(plans, vm); plan != nil && plan.Schedule != "" {
			list = append(list, *plan)
		}
	}
	return list, nil
}

// testResults returns the restore test results by which the backups in a target are judged good or
// bad. A backup that an integrity check found damaged in this target is included as a failed test.
// Tests that found damage in other targets are omitted.
func (c *Catalog) testResults(target string) ([]records.BackupStatus, error) {
	results, err := c.guestStatuses("")
	if err != nil {
		return nil, err
	}
	results = slices.DeleteFunc(results, func(r records.BackupStatus) bool {
		return r.Target != target && r.RestoreTest != nil && isDamaged(r.RestoreTest)
	})
	err = c.list(records.PassedTestKeyPrefix, func(r records.BackupCatalogEntry) {
		results = append(results, records.BackupStatus{RestoreTest: r.RestoreTest})
	})
	if err != nil {
		return nil, err
	}
	err = c.list(records.DamagedBackupsKey(target), func(r records.BackupCatalogEntry) {
		for _, id := range r.Damage.IDs {
			if r.Damage.Target == target { // the key prefix also matches targets with longer names
				results = append(results, records.BackupStatus{RestoreTest: &records.RestoreTest{ID: id, Failed: "it is damaged"}})
			}
		}
	})
	return results, err
}

// goodBackups returns the backups in list that have failed neither a check nor a restore test.
func (c *Catalog) goodBackups(list []storedBackup) (good []storedBackup, err error) {
	results := map[string][]records.BackupStatus{}
	for _, t := range list {
		if results[t.target.Name] == nil {
			if results[t.target.Name], err = c.testResults(t.target.Name); err != nil {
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
func (c *Catalog) forgetBackup(removed storedBackup, others []storedBackup) error {
	rows, err := c.guestStatuses(removed.VM)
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
		err = c.remove(records.RestoreTestKey(removed.VM, removed.target.Name))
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
	return c.updateStatus(removed.VM, removed.target.Name, func(r *records.BackupStatus) { r.Last, r.LastID, r.Sequence = last.Time, last.ID, 0 })
}

// forgetMissing removes a missing backup from the cluster's Catalog. all are the backups that still
// exist.
func (c *Catalog) forgetMissing(target, vm, id string, all []storedBackup) error {
	var removed storedBackup
	removed.VM, removed.ID, removed.target.Name = vm, id, target
	return c.forgetBackup(removed, slices.DeleteFunc(slices.Clone(all), func(t storedBackup) bool { return t.VM != vm }))
}

// GuestBackupStatus returns a guest's backup status from the Catalog. It returns nil if the guest
// has no backup, has no pending copy, and was not restored from another cluster's backup.
func (c *Catalog) GuestBackupStatus(guestUUID string) *api.GuestBackup {
	rows, err := c.guestStatuses(guestUUID)
	restored, scheduled := c.foreignRestoreStatus(guestUUID)
	if err != nil || len(rows) == 0 && !restored {
		return nil
	}
	view, now := &api.GuestBackup{Unscheduled: restored && !scheduled}, time.Now()
	for _, r := range rows {
		if r.Waiting != "" {
			view.Waiting = append(view.Waiting, r.Target)
		}
		if !r.Last.IsZero() && (view.Time == nil || isLaterDate(r.Last, view.Time.Time, now)) {
			age := max(0, now.Sub(r.Last).Seconds())
			view.Place, view.Time, view.AgeSeconds = r.Target, &api.Time{Time: r.Last}, &age
		}
		if t := r.RestoreTest; t != nil && (view.Tried == nil || cmp.Or(t.Captured.Compare(view.Tried.Made.Time), t.Time.Compare(view.Tried.Time.Time)) > 0) {
			view.Tried = &api.RestoreTestResult{
				ID: t.ID, Place: r.Target, Made: api.Time{Time: t.Captured},
				Time: api.Time{Time: t.Time}, Seconds: t.Took.Seconds(), Failed: t.Failed,
			}
		}
	}
	return view
}

// foreignRestoreStatus reports whether a guest was restored from another cluster's backup and, if
// so, whether it has a backup schedule.
func (c *Catalog) foreignRestoreStatus(vm string) (restored, scheduled bool) {
	key := records.RestoredGuestFlagKey(vm, true)
	if marks, err := c.marks(key); err != nil || !marks[key] {
		return false, false
	}
	plans, err := c.scheduledPlans(vm)
	return true, err == nil && len(plans) > 0
}

// Locations returns the paths, URLs and servers of the present and former backup targets, as errors quote them.
func (c *Catalog) Locations() (locations []string) {
	targets, _ := c.targets() // without them, no backup can have failed on one
	removed, _ := c.marks(records.FormerBackupURLPrefix)
	for key := range removed {
		targets = append(targets, records.BackupTarget{URL: strings.TrimPrefix(key, records.FormerBackupURLPrefix)})
	}
	for _, target := range targets {
		_, location, _ := strings.Cut(backupconfig.CanonicalURL(target.URL), ":")
		if server, err := url.Parse(location); err == nil && server.Host != "" {
			locations = append(locations, server.Host)
		}
		locations = append(locations, location)
	}
	return locations
}

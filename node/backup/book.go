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
type Book struct {
	DB   *store.DB
	Soon func() // schedules a sync of the rows with the peer
}

// update applies change to a row and stores the result. If change fails, the row is not modified.
func (b *Book) change(key string, change func(*records.Backup) error) error {
	err := b.DB.Update(func(tx *store.Tx) error {
		row, err := records.Backups.Get(tx, key)
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return err
		}
		next := row.Value
		if next.Removed {
			next = records.Backup{Changed: next.Changed}
		}
		if err := change(&next); err != nil {
			return err
		}
		if next.Changed = time.Now(); !next.Changed.After(row.Value.Changed) { // the peer's clock is ahead
			next.Changed = row.Value.Changed.Add(1)
		}
		_, err = records.Backups.Put(tx, key, next)
		return err
	})
	if err == nil {
		b.Soon()
	}
	return err
}

func (b *Book) list(prefix string, each func(records.Backup)) error {
	return b.DB.View(func(tx *store.Tx) error {
		for row, err := range records.Backups.Prefix(tx, prefix) {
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

// mark stores a row without content; see records.BackupMarks.
func (b *Book) mark(key string) error {
	return b.change(key, func(*records.Backup) error { return nil })
}

// marks returns the set of keys that start with prefix.
func (b *Book) marks(prefix string) (map[string]bool, error) {
	keys := map[string]bool{}
	return keys, b.DB.View(func(tx *store.Tx) error {
		for row, err := range records.Backups.Prefix(tx, prefix) {
			if err != nil {
				return err
			}
			keys[row.Key] = true
		}
		return nil
	})
}

// targets returns all backup targets, sorted by name.
func (b *Book) places() (list []records.BackupPlace, err error) {
	err = b.list(records.BackupPlaceKey(""), func(r records.Backup) { list = append(list, *r.Place) })
	slices.SortFunc(list, func(x, y records.BackupPlace) int { return cmp.Compare(x.Name, y.Name) })
	return list, err
}

// target returns the named backup target. An empty name selects the only target, and fails if there
// are several.
func (b *Book) place(name string) (records.BackupPlace, error) {
	all, err := b.places()
	if err != nil {
		return records.BackupPlace{}, err
	}
	if name == "" && len(all) == 1 {
		return all[0], nil
	}
	if i := slices.IndexFunc(all, func(p records.BackupPlace) bool { return p.Name == name }); i >= 0 {
		return all[i], nil
	}
	if len(all) == 0 {
		return records.BackupPlace{}, api.Errorf(api.NotFound, "there is no place for backups yet").WithHint("Add one: `vmctl backup place add nas dir:/mnt/nas/vmctl`.")
	}
	if name == "" {
		return records.BackupPlace{}, api.Errorf(api.Usage, "there are %d places for backups, and none was named", len(all)).WithHint("Use --to, or --from. `vmctl backup place ls` lists them.")
	}
	return records.BackupPlace{}, api.Errorf(api.NotFound, "no place is named %q", name).WithHint("`vmctl backup place ls` lists them.")
}

// guestStatuses returns a guest's backup status in each target, including its last restore test. An
// empty vm selects all guests.
func (b *Book) guests(vm string) (list []records.BackupGuest, err error) {
	rows, trials := "guest/", "trial/"
	if vm != "" {
		rows, trials = records.BackupGuestKey(vm, ""), records.BackupTrialKey(vm, "")
	}
	err = b.list(rows, func(r records.Backup) { list = append(list, *r.Guest) })
	if err != nil {
		return nil, err
	}
	err = b.list(trials, func(r records.Backup) {
		i := slices.IndexFunc(list, func(g records.BackupGuest) bool { return g.VM == r.Trial.VM && g.Place == r.Trial.Place })
		if i < 0 {
			i, list = len(list), append(list, records.BackupGuest{VM: r.Trial.VM, Place: r.Trial.Place})
		}
		list[i].Tried = r.Trial
	})
	return list, err
}

// recordTest stores the result of the latest restore test for a guest and target.
func (b *Book) tried(trial records.BackupTrial) error {
	return b.change(records.BackupTrialKey(trial.VM, trial.Place), func(r *records.Backup) error { r.Trial = &trial; return nil })
}

// recordCheck stores which of the checked backups are damaged. Damage recorded for other backups is
// retained, because they may be on another of the disks that rotate through the target.
func (b *Book) checked(place string, checked []there, ids []string) error {
	if err := b.list(records.BackupDamageKey(place), func(r records.Backup) {
		for _, id := range r.Damage.IDs {
			if r.Damage.Place == place && !slices.ContainsFunc(checked, func(t there) bool { return t.ID == id }) {
				ids = append(ids, id)
			}
		}
	}); err != nil {
		return err
	}
	const most = 1000 // the oldest IDs belong to backups deleted long ago
	return b.damaged(place, ids[:min(len(ids), most)])
}

// setDamaged replaces the list of damaged backups in a target.
func (b *Book) damaged(place string, ids []string) error {
	if len(ids) == 0 {
		return b.forget(records.BackupDamageKey(place))
	}
	return b.change(records.BackupDamageKey(place), func(r *records.Backup) error {
		r.Damage = &records.BackupDamage{Place: place, IDs: ids}
		return nil
	})
}

// guestStatus returns a guest's backup status in one target.
func (b *Book) guest(vm, place string) (r records.BackupGuest, err error) {
	r = records.BackupGuest{VM: vm, Place: place}
	err = b.list(records.BackupGuestKey(vm, place), func(row records.Backup) {
		if row.Guest.Place == place { // the prefix also matches longer names
			r = *row.Guest
		}
	})
	return r, err
}

// updateStatus applies change to a guest's backup status in a target.
func (b *Book) note(vm, place string, change func(*records.BackupGuest)) error {
	return b.change(records.BackupGuestKey(vm, place), func(r *records.Backup) error {
		next := records.BackupGuest{VM: vm, Place: place}
		if r.Guest != nil {
			next = *r.Guest
		}
		change(&next)
		r.Guest = &next
		return nil
	})
}

// remove replaces a row with a tombstone, so that the peer removes the row too.
func (b *Book) forget(key string) error {
	return b.change(key, func(r *records.Backup) error { *r = records.Backup{Removed: true}; return nil })
}

// plans returns the backup plans of a target.
func (b *Book) plans(place string) (list []records.BackupPlan, err error) {
	err = b.list(records.BackupPlanKey(place, ""), func(r records.Backup) { list = append(list, *r.Plan) })
	return list, err
}

// matchPlan returns the guest's own plan, or else the target's plan for all guests, or else nil.
func planOf(plans []records.BackupPlan, vm string) *records.BackupPlan {
	var all *records.BackupPlan
	for i := range plans {
		switch plans[i].VM {
		case vm:
			return &plans[i]
		case "":
			all = &plans[i]
		}
	}
	return all
}

package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/snapshot/schedule"
)

// PrunePlace implements api.BackupKeeper.
func (b *Backups) PrunePlace(ctx context.Context, name string, o api.BackupPruneOptions, tell func(api.BackupWork)) (work api.BackupWork, err error) {
	place, err := b.Book.place(name)
	if err != nil {
		return work, err
	}
	work.Place, work.Phase = place.Name, api.BackupPruning
	tell(work)
	done, err := b.prune(ctx, place, o)
	if err != nil {
		return work, explain("prune place "+place.Name, err)
	}
	work.Pruned, work.Phase, work.Progress = &done, api.SnapshotDone, 1
	return work, nil
}

// prune applies retention to a target and frees the space of unreferenced data.
func (b *Backups) prune(ctx context.Context, place records.BackupPlace, o api.BackupPruneOptions) (done api.BackupPruned, err error) {
	if err := b.isComplete(ctx, place, true, !o.DryRun); err != nil {
		return done, err
	}
	done, err = b.judge(ctx, place, o)
	if err != nil || o.DryRun {
		return done, err
	}
	r, err := b.opens().get(ctx, place)
	if err != nil {
		return done, err
	}
	freed, err := r.Prune(ctx)
	done.FreedBytes, done.WaitingBytes = freed.Freed, freed.Waiting
	return done, err
}

// applyRetention deletes the backups that the retention policy rejects, among those of this cluster
// or of the origin that o names. Without a policy in o, backups of guests that have no plan are
// retained. The newest good backup of each guest and origin is always retained.
func (b *Backups) judge(ctx context.Context, place records.BackupPlace, o api.BackupPruneOptions) (done api.BackupPruned, err error) {
	list, _, err := readable(ctx, b, place)
	if err != nil {
		return done, err
	}
	if o.VM != "" {
		if list = b.of(list, o.VM); len(list) == 0 {
			return done, api.Errorf(api.NotFound, "there are no backups of %s", o.VM)
		}
	}
	total := len(list)
	switch o.Origin {
	case "":
		list = own(list)
	case allOrigins:
	default:
		if list, err = fromOrigin(list, o.Origin); err != nil {
			return done, err
		}
	}
	done.OtherOrigins = total - len(list)
	done.Kept = done.OtherOrigins
	plans, err := b.Book.plans(place.Name)
	if err != nil {
		return done, err
	}
	known, err := judged(b, place.Name)
	if err != nil {
		return done, err
	}
	lent := b.lent()
	series := map[[2]string][]there{}
	for _, t := range list {
		key := [2]string{t.VM, t.origin.ID}
		series[key] = append(series[key], t)
	}
	done.Removed = []api.Backup{}
	for _, mine := range series {
		vm, policy, bySchedule := mine[0].VM, o.Keep, false
		if plan := planOf(plans, vm); policy == (schedule.Policy{}) && plan != nil && isKnown(b, vm) {
			policy, bySchedule = plan.Keep, true
		}
		gone := slices.DeleteFunc(rejected(policy, bySchedule, mine, known, time.Now()), func(t there) bool { return lent[t.ID] })
		done.Kept += len(mine) - len(gone)
		for _, t := range gone {
			if !o.DryRun {
				if err := t.shelf.Remove(ctx, t.Key); err != nil && !errors.Is(err, repository.ErrNotFound) {
					return done, err
				}
				b.Commands.Journal.Record(events.Info, "backup-removed", t.Spec.Name, removedText(t, ""))
			}
			done.Removed = append(done.Removed, t.view())
		}
	}
	slices.SortFunc(done.Removed, func(x, y api.Backup) int { return x.Time.Compare(y.Time.Time) })
	return done, nil
}

// testResults returns the restore test results that apply to a target. A backup that a check found
// damaged in this target is reported as a failed test; damage in other targets is omitted.
func judged(b *Backups, place string) ([]records.BackupGuest, error) {
	known, err := b.Book.guests("")
	if err != nil {
		return nil, err
	}
	known = slices.DeleteFunc(known, func(r records.BackupGuest) bool {
		return r.Place != place && r.Tried != nil && isDamaged(r.Tried)
	})
	err = b.Book.list(records.BackupDamageKey(place), func(r records.Backup) {
		for _, id := range r.Damage.IDs {
			if r.Damage.Place == place { // the prefix also matches longer names
				known = append(known, records.BackupGuest{Tried: &records.BackupTrial{ID: id, Failed: "it is damaged"}})
			}
		}
	})
	return known, err
}

// guestExists reports whether the guest exists in this cluster. Backups of other guests may belong
// to another cluster, or be all that remains of a deleted guest.
func isKnown(b *Backups, vm string) bool { return b.Commands.Guests.Get(vm) != nil }

// expiredBackups returns the backups of one guest that policy does not retain.
//   - The newest backup that passed a restore test is retained; one that failed does not count as
//     good.
//   - A schedule never deletes a backup that has a description.
//   - Backups dated in the future are neither deleted nor counted. Otherwise they would displace
//     the newest backup, or all backups if this node's clock is the wrong one.
func rejected(policy schedule.Policy, bySchedule bool, mine []there, known []records.BackupGuest, now time.Time) (gone []there) {
	var list []schedule.Snapshot
	for _, t := range mine {
		if isAhead(t.Time, now) {
			continue
		}
		s := schedule.Snapshot{ID: t.Key, Time: t.Time.Local(), Good: true, Held: bySchedule && t.Description != ""}
		for _, r := range known {
			if r.Tried != nil && r.Tried.ID == t.ID {
				s.Good, s.Held = s.Good && r.Tried.Failed == "", s.Held || r.Tried.Failed == ""
			}
		}
		list = append(list, s)
	}
	// Apply the policy to the good backups alone, so that bad ones do not use up their slots. Bad
	// backups are retained for their normal period, because they may still be repaired.
	stays := map[string]bool{}
	for _, d := range policy.Decide(slices.DeleteFunc(slices.Clone(list), func(s schedule.Snapshot) bool { return !s.Good })) {
		stays[d.ID] = d.Keep()
	}
	for _, d := range policy.Decide(list) {
		if !d.Keep() && !stays[d.ID] {
			gone = append(gone, mine[slices.IndexFunc(mine, func(t there) bool { return t.Key == d.ID })])
		}
	}
	return gone
}

// pruneInterval is the minimum time between automatic searches for unreferenced data, which read
// much of the repository's metadata.
const freeEvery = 20 * time.Hour

// pruneAfterBackup applies a guest's retention policy after a new backup, and frees space at most
// once per pruneInterval.
func (b *Backups) thin(ctx context.Context, place records.BackupPlace, vm string) error {
	if err := b.isComplete(ctx, place, false, true); err != nil {
		if said := api.AsError(err); said.Code == api.Unsafe {
			b.Commands.Journal.Seldom(events.Warning, "backup-damaged", "", fmt.Sprintf("no backup is removed and no space is freed in place %s: %s. %s", place.Name, said.Message, said.Hint))
			return nil
		}
		return err
	}
	done, err := b.judge(ctx, place, api.BackupPruneOptions{VM: vm})
	if err != nil {
		return err
	}
	if len(done.Removed) > 0 {
		b.unused.Store(place.Name, true)
	}
	r, err := b.opens().get(ctx, place)
	if err != nil {
		return err
	}
	disk := place.Name + "/" + r.ID() // rotating disks are tracked separately
	freed, _ := b.freed.Load(disk)
	last, _ := freed.(time.Time)
	if _, unused := b.unused.Load(place.Name); !unused || time.Since(last) < freeEvery {
		return nil
	}
	if _, err = r.Prune(ctx); errors.Is(err, repository.ErrBusy) {
		return nil
	}
	if keys := snapshot.Unreadable(err); len(keys) > 0 {
		b.Commands.Journal.Record(events.Warning, "backup-damaged", "", fmt.Sprintf("no space is freed in place %s while it has a damaged record: %s removes that", place.Name, removal(keys[0])))
	}
	b.freed.Store(disk, time.Now())
	b.unused.Delete(place.Name)
	return err
}

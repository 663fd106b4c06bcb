package backup

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/backupconfig"
	"vmctl/node/records"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
)

// listTimeout limits how long a listing or status query waits for a target.
const listTimeout = 20 * time.Second

// storedBackup is a backup together with the target that holds it.
type storedBackup struct {
	snapshot.Snapshot
	target records.BackupTarget
	store  *snapshot.Store

	provenance provenance // the writing cluster and its backup schedule, as stored with the backup
	origin     origin
	foreign    bool // written by another cluster
	isSuspect  bool // see suspect.go
}

func (t storedBackup) view() api.Backup {
	v := api.Backup{
		VM: t.Spec.Name, UUID: t.VM, ID: t.ID, Place: t.target.Name, Node: t.Node, Time: api.Time{Time: t.Time}, Description: t.Description, State: t.RunState,
		Memory: t.Memory, Quiesced: t.Quiesced, Bytes: t.Bytes, StoredBytes: t.AddedBytes, Disks: []api.SnapshotDisk{},
		Origin: t.origin.Name, OriginID: t.origin.ID, Foreign: t.foreign, Suspect: t.isSuspect,
	}
	for _, d := range t.Disks {
		v.Disks = append(v.Disks, api.SnapshotDisk{Name: d.Name, Size: d.Size})
	}
	return v
}

// listTarget returns the backups in a target, oldest first. It may return a partial list together
// with an error.
func (ts *Targets) listTarget(ctx context.Context, p records.BackupTarget) (list []storedBackup, err error) {
	store, err := ts.repos.store(ctx, p)
	if err != nil {
		return nil, err
	}
	all, err := store.List(ctx)
	for _, snap := range all {
		list = append(list, storedBackup{Snapshot: snap, target: p, store: store})
	}
	if err := ts.assignOrigins(ctx, list); err != nil {
		return nil, err
	}
	if err := ts.catalog.markSuspects(list); err != nil {
		return nil, err
	}
	return list, err
}

// listTargets returns the backups in the named target, or in all targets if the name is empty,
// oldest first. unreachable holds the error of each target that could not be read completely.
func (ts *Targets) listTargets(ctx context.Context, target string) (list []storedBackup, unreachable map[string]error, err error) {
	targets, err := ts.catalog.targets()
	if err != nil {
		return nil, nil, err
	}
	if target != "" || len(targets) == 0 {
		named, err := ts.catalog.target(target)
		if err != nil {
			return nil, nil, err
		}
		targets = []records.BackupTarget{named}
	}
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	found, failed := make([][]storedBackup, len(targets)), make([]error, len(targets))
	var wg sync.WaitGroup
	for i, p := range targets {
		wg.Go(func() { found[i], failed[i] = ts.listTarget(ctx, p) })
	}
	wg.Wait()
	unreachable = map[string]error{}
	for i, p := range targets {
		if failed[i] != nil {
			unreachable[p.Name] = failed[i]
		}
	}
	list = slices.Concat(found...)
	slices.SortStableFunc(list, func(x, y storedBackup) int { return x.Time.Compare(y.Time) })
	return list, unreachable, nil
}

// filterByGuest returns the backups of one guest, which may have been deleted. name is the guest's
// UUID, its current name, or the name of a deleted guest.
func (ts *Targets) filterByGuest(list []storedBackup, name string) []storedBackup {
	uuid := name
	if g, err := ts.Guests.Lookup(name); err == nil {
		uuid = g.ID
	}
	byUUID := slices.DeleteFunc(slices.Clone(list), func(t storedBackup) bool { return t.VM != uuid })
	if len(byUUID) > 0 {
		return byUUID
	}
	deleted := ts.deletedGuestsNamed(list, name)
	return slices.DeleteFunc(slices.Clone(list), func(t storedBackup) bool { return !deleted[t.VM] })
}

// deletedGuestsNamed returns the UUIDs of the deleted guests that had a name at their removal. Where that name is not
// known, as after the loss of all hosts, the name in the newest backup counts, or else that in any backup. A former
// name never selects a guest that still exists, because a restore would overwrite that guest.
func (ts *Targets) deletedGuestsNamed(oldestFirst []storedBackup, name string) map[string]bool {
	last, ever, removed := map[string]bool{}, map[string]bool{}, ts.removed.RemovedGuestNames()
	for _, t := range oldestFirst {
		if cmp.Or(removed[t.VM], t.Spec.Name) == name && !ts.Guests.Exists(t.VM) {
			last[t.VM], ever[t.VM] = true, true
		} else {
			delete(last, t.VM)
		}
	}
	if len(last) > 0 {
		return last
	}
	return ever
}

// Backups lists the backups of a guest, or of all guests if guestName is empty.
func (ts *Targets) Backups(ctx context.Context, guestName string) (out api.BackupList, err error) {
	list, unreachable, err := ts.listTargets(ctx, "")
	if err != nil {
		return out, err
	}
	targets, err := ts.catalog.targets()
	if err != nil {
		return out, err
	}
	var warnings []string
	for _, p := range targets {
		if unreachable[p.Name] == nil {
			warnings = append(warnings, ts.missingWarnings(ctx, p)...)
		}
	}
	if guestName != "" {
		g, err := ts.Guests.Lookup(guestName)
		deleted := ts.deletedGuestsNamed(list, guestName)
		list = slices.DeleteFunc(list, func(t storedBackup) bool {
			return t.VM != guestName && !deleted[t.VM] && (g == nil || t.VM != g.ID)
		})
		if len(list) == 0 && len(unreachable)+len(warnings) == 0 {
			if err != nil {
				return out, api.Errorf(api.NotFound, "no guest is named %q, and no backup has that guest name", guestName).
					WithHint("`vmctl backup ls` lists all backups.")
			}
		}
	}
	names, removed := map[string]string{}, ts.removed.RemovedGuestNames() // by UUID
	for _, t := range list {
		names[t.VM] = snapshots.CurrentName(ts.Guests.Get(t.VM), cmp.Or(removed[t.VM], t.Spec.Name))
	}
	slices.SortStableFunc(list, func(x, y storedBackup) int {
		return cmp.Or(cmp.Compare(names[x.VM], names[y.VM]), cmp.Compare(x.VM, y.VM))
	})
	out = api.BackupList{Backups: []api.Backup{}, Away: map[string]string{}, Warnings: append(warnings, suspectWarnings(list)...)}
	out.Places = writableNames(targets, unreachable)
	for _, t := range list {
		view := t.view()
		view.VM = names[t.VM]
		out.Backups = append(out.Backups, view)
	}
	for target, err := range unreachable {
		out.Away[target] = oneLine(err)
	}
	return out, nil
}

// writableNames leaves out the targets that are known to be read-only.
func writableNames(targets []records.BackupTarget, unreachable map[string]error) (names []string) {
	for _, p := range targets {
		mayHang := unreachable[p.Name] != nil && !backupconfig.IsBucket(p.URL)
		if mayHang || !isReadOnly(p) {
			names = append(names, p.Name)
		}
	}
	return names
}

// listReadable returns the readable backups in a target, and the keys of its unreadable records.
func (ts *Targets) listReadable(ctx context.Context, p records.BackupTarget) (list []storedBackup, damaged []string, err error) {
	list, err = ts.listTarget(ctx, p)
	if damaged = snapshot.UnreadableSnapshotKeys(err); len(damaged) > 0 {
		err = nil
	}
	return list, damaged, err
}

// withCurrentName gives a backup the name by which the user knows its guest now.
func (ts *Targets) withCurrentName(found storedBackup) storedBackup {
	found.Spec.Name = snapshots.CurrentName(ts.Guests.Get(found.VM), cmp.Or(ts.removed.RemovedGuestNames()[found.VM], found.Spec.Name))
	return found
}

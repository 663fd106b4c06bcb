package backup

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/snapshot"
)

// Backups copies guests to backup targets and restores them. It implements api.BackupKeeper.
type Backups struct {
	Commands  service.Beside
	Snapshots *Snapshots
	Book      *Book
	Alarms    *events.Alarms

	open  Openers
	turns turns
	life  atomic.Pointer[context.Context] // the agent's lifetime, set by Run

	filling fillings

	trials sync.Mutex // held while a test guest exists

	low    sync.Map // target name -> low-space warning, or ""
	unused sync.Map // names of targets that may hold unreferenced data
	freed  sync.Map // "target/repository ID" -> time of the last prune
}

// storedBackup is a backup together with the target that holds it.
type there struct {
	snapshot.Snapshot
	place records.BackupPlace
	shelf *snapshot.Shelf

	provenance provenance // as stored with the backup
	origin     origin
	foreign    bool // written by another cluster
}

func (t there) view() api.Backup {
	v := api.Backup{
		VM: t.Spec.Name, UUID: t.VM, ID: t.ID, Place: t.place.Name, Node: t.Node, Time: api.Time{Time: t.Time}, Description: t.Description, State: t.RunState,
		Memory: t.Memory, Quiesced: t.Quiesced, Bytes: t.Bytes, StoredBytes: t.Stored, Disks: []api.SnapshotDisk{},
		Origin: t.origin.Name, OriginID: t.origin.ID, Foreign: t.foreign,
	}
	for _, d := range t.Disks {
		v.Disks = append(v.Disks, api.SnapshotDisk{Name: d.Name, Size: d.Size})
	}
	return v
}

// listTarget returns the backups in a target, oldest first. It may return a partial list together
// with an error.
func (b *Backups) in(ctx context.Context, p records.BackupPlace) (list []there, err error) {
	shelf, err := b.opens().shelf(ctx, p)
	if err != nil {
		return nil, err
	}
	all, err := shelf.List(ctx)
	for _, one := range all {
		list = append(list, there{Snapshot: one, place: p, shelf: shelf})
	}
	if err := b.attribute(ctx, list); err != nil {
		return nil, err
	}
	return list, err
}

// listTargets returns the backups in the named target, or in all targets if the name is empty,
// oldest first. unreachable holds the error of each target that could not be read completely.
func (b *Backups) all(ctx context.Context, place string) (list []there, away map[string]error, err error) {
	places, err := b.Book.places()
	if err != nil {
		return nil, nil, err
	}
	if place != "" || len(places) == 0 {
		one, err := b.Book.place(place)
		if err != nil {
			return nil, nil, err
		}
		places = []records.BackupPlace{one}
	}
	ctx, cancel := context.WithTimeout(ctx, lookBound)
	defer cancel()
	found, failed := make([][]there, len(places)), make([]error, len(places))
	var wg sync.WaitGroup
	for i, p := range places {
		wg.Go(func() { found[i], failed[i] = b.in(ctx, p) })
	}
	wg.Wait()
	away = map[string]error{}
	for i, p := range places {
		if failed[i] != nil {
			away[p.Name] = failed[i]
		}
	}
	list = slices.Concat(found...)
	slices.SortStableFunc(list, func(x, y there) int { return x.Time.Compare(y.Time) })
	return list, away, nil
}

// filterByGuest returns the backups of one guest, which may have been deleted. name is the guest's
// UUID, its current name, or its name at the time of the backup.
func (b *Backups) of(list []there, name string) []there {
	uuid := name
	if g, err := b.Commands.Guests.Named(name); err == nil {
		uuid = g.ID
	}
	mine := slices.DeleteFunc(slices.Clone(list), func(t there) bool { return t.VM != uuid })
	if len(mine) > 0 {
		return mine
	}
	return slices.DeleteFunc(slices.Clone(list), func(t there) bool { return t.Spec.Name != name })
}

// Backups implements api.BackupKeeper.
func (b *Backups) Backups(ctx context.Context, name string) (out api.BackupList, err error) {
	list, away, err := b.all(ctx, "")
	if err != nil {
		return out, err
	}
	places, err := b.Book.places()
	if err != nil {
		return out, err
	}
	var warnings []string
	for _, p := range places {
		if away[p.Name] == nil {
			warnings = append(warnings, b.missingWarnings(ctx, p)...)
		}
	}
	if name != "" {
		g, err := b.Commands.Guests.Named(name)
		list = slices.DeleteFunc(list, func(t there) bool { return t.VM != name && t.Spec.Name != name && (g == nil || t.VM != g.ID) })
		if len(list) == 0 && len(away)+len(warnings) == 0 {
			if err != nil {
				return out, api.Errorf(api.NotFound, "no guest is named %q, and there are no backups of one", name).WithHint("`vmctl backup ls` lists all backups.")
			}
		}
	}
	slices.SortStableFunc(list, func(x, y there) int { return cmp.Or(cmp.Compare(x.Spec.Name, y.Spec.Name), cmp.Compare(x.VM, y.VM)) })
	out = api.BackupList{Backups: []api.Backup{}, Away: map[string]string{}, Warnings: warnings}
	for _, t := range list {
		out.Backups = append(out.Backups, t.view())
	}
	for place, err := range away {
		out.Away[place] = oneLine(err)
	}
	return out, nil
}

// jobLocks allows one transfer per target, and one backup per guest, at a time.
type turns struct {
	mu     sync.Mutex
	places map[string]chan struct{}
	guests map[string]bool
}

// tryLockGuest takes the guest's lock without waiting. ok is false if the lock is held.
func (t *turns) guest(vm string) (end func(), ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.guests[vm] {
		return nil, false
	}
	if t.guests == nil {
		t.guests = map[string]bool{}
	}
	t.guests[vm] = true
	return func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		delete(t.guests, vm)
	}, true
}

// lockTarget waits for the target's lock, or until ctx is cancelled.
func (t *turns) place(ctx context.Context, name string) (end func(), err error) {
	t.mu.Lock()
	if t.places == nil {
		t.places = map[string]chan struct{}{}
	}
	if t.places[name] == nil {
		t.places[name] = make(chan struct{}, 1)
	}
	turn := t.places[name]
	t.mu.Unlock()
	select {
	case turn <- struct{}{}:
		return func() { <-turn }, nil
	case <-ctx.Done():
		return nil, errors.Join(ctx.Err())
	}
}

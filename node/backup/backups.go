package backup

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/guests"
	"vmctl/node/service/hardware"
	"vmctl/node/service/status"
	"vmctl/node/service/storage"
	"vmctl/snapshot"
	"vmctl/vm/host"
)

// Manager copies guests to backup targets and restores them. It implements api.BackupManager.
type Manager struct {
	service.Base
	jobs      *api.JobList
	budget    *host.CheckpointRAMBudget
	hardware  *hardware.Service
	storage   *storage.Service
	status    *status.Service
	editor    *guests.Editor
	power     *guests.Power
	remover   *guests.Remover
	Snapshots *SnapshotManager
	Catalog   *Catalog

	repos    repositoryCache
	locks    jobLocks
	agentCtx atomic.Pointer[context.Context] // context that ends when the agent stops; set by Run

	streams streamSet

	restoreTestMu sync.Mutex // held while the temporary guest of a restore test exists

	lowSpace   sync.Map // target name -> low-space warning, or ""
	needsPrune sync.Map // names of targets that may hold data that no backup uses
	lastPrune  sync.Map // "target/repository ID" -> time of the last prune
}

// NewManager returns a Manager.
func NewManager(base service.Base, snapshots *SnapshotManager, catalog *Catalog, jobs *api.JobList, budget *host.CheckpointRAMBudget, hardware *hardware.Service, storage *storage.Service, status *status.Service, editor *guests.Editor, power *guests.Power, remover *guests.Remover) *Manager {
	return &Manager{Base: base, Snapshots: snapshots, Catalog: catalog, jobs: jobs, budget: budget, hardware: hardware, storage: storage, status: status, editor: editor, power: power, remover: remover}
}

// storedBackup is a backup together with the target that holds it.
type storedBackup struct {
	snapshot.Snapshot
	target records.BackupTarget
	store  *snapshot.Store

	provenance provenance // the writing cluster and its backup schedule, as stored with the backup
	origin     origin
	foreign    bool // written by another cluster
}

func (t storedBackup) view() api.Backup {
	v := api.Backup{
		VM: t.Spec.Name, UUID: t.VM, ID: t.ID, Place: t.target.Name, Node: t.Node, Time: api.Time{Time: t.Time}, Description: t.Description, State: t.RunState,
		Memory: t.Memory, Quiesced: t.Quiesced, Bytes: t.Bytes, StoredBytes: t.AddedBytes, Disks: []api.SnapshotDisk{},
		Origin: t.origin.Name, OriginID: t.origin.ID, Foreign: t.foreign,
	}
	for _, d := range t.Disks {
		v.Disks = append(v.Disks, api.SnapshotDisk{Name: d.Name, Size: d.Size})
	}
	return v
}

// listTarget returns the backups in a target, oldest first. It may return a partial list together
// with an error.
func (b *Manager) listTarget(ctx context.Context, p records.BackupTarget) (list []storedBackup, err error) {
	store, err := b.repositories().store(ctx, p)
	if err != nil {
		return nil, err
	}
	all, err := store.List(ctx)
	for _, snap := range all {
		list = append(list, storedBackup{Snapshot: snap, target: p, store: store})
	}
	if err := b.assignOrigins(ctx, list); err != nil {
		return nil, err
	}
	return list, err
}

// listTargets returns the backups in the named target, or in all targets if the name is empty,
// oldest first. unreachable holds the error of each target that could not be read completely.
func (b *Manager) listTargets(ctx context.Context, target string) (list []storedBackup, unreachable map[string]error, err error) {
	targets, err := b.Catalog.targets()
	if err != nil {
		return nil, nil, err
	}
	if target != "" || len(targets) == 0 {
		named, err := b.Catalog.target(target)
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
		wg.Go(func() { found[i], failed[i] = b.listTarget(ctx, p) })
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
func (b *Manager) filterByGuest(list []storedBackup, name string) []storedBackup {
	uuid := name
	if g, err := b.Guests.Lookup(name); err == nil {
		uuid = g.ID
	}
	byUUID := slices.DeleteFunc(slices.Clone(list), func(t storedBackup) bool { return t.VM != uuid })
	if len(byUUID) > 0 {
		return byUUID
	}
	deleted := b.deletedGuestsNamed(list, name)
	return slices.DeleteFunc(slices.Clone(list), func(t storedBackup) bool { return !deleted[t.VM] })
}

// deletedGuestsNamed returns the UUIDs of the deleted guests that had a name at their removal. Where that name is not
// known, as after the loss of both hosts, the name in the newest backup counts, or else that in any backup. A former
// name never selects a guest that still exists, because a restore would overwrite that guest.
func (b *Manager) deletedGuestsNamed(oldestFirst []storedBackup, name string) map[string]bool {
	last, ever, removed := map[string]bool{}, map[string]bool{}, b.remover.RemovedGuestNames()
	for _, t := range oldestFirst {
		if cmp.Or(removed[t.VM], t.Spec.Name) == name && b.Guests.Get(t.VM) == nil {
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

// currentName returns the name of a guest, or storedName if the guest is nil because it was deleted.
func currentName(g *guest.Guest, storedName string) string {
	if g == nil {
		return storedName
	}
	return g.Name()
}

// Backups lists the backups of a guest, or of all guests if guestName is empty.
func (b *Manager) Backups(ctx context.Context, guestName string) (out api.BackupList, err error) {
	list, unreachable, err := b.listTargets(ctx, "")
	if err != nil {
		return out, err
	}
	targets, err := b.Catalog.targets()
	if err != nil {
		return out, err
	}
	var warnings []string
	for _, p := range targets {
		if unreachable[p.Name] == nil {
			warnings = append(warnings, b.missingWarnings(ctx, p)...)
		}
	}
	if guestName != "" {
		g, err := b.Guests.Lookup(guestName)
		deleted := b.deletedGuestsNamed(list, guestName)
		list = slices.DeleteFunc(list, func(t storedBackup) bool {
			return t.VM != guestName && !deleted[t.VM] && (g == nil || t.VM != g.ID)
		})
		if len(list) == 0 && len(unreachable)+len(warnings) == 0 {
			if err != nil {
				return out, api.Errorf(api.NotFound, "no guest is named %q, and no backup has that guest name", guestName).WithHint("`vmctl backup ls` lists all backups.")
			}
		}
	}
	names, removed := map[string]string{}, b.remover.RemovedGuestNames() // by UUID
	for _, t := range list {
		names[t.VM] = currentName(b.Guests.Get(t.VM), cmp.Or(removed[t.VM], t.Spec.Name))
	}
	slices.SortStableFunc(list, func(x, y storedBackup) int {
		return cmp.Or(cmp.Compare(names[x.VM], names[y.VM]), cmp.Compare(x.VM, y.VM))
	})
	out = api.BackupList{Backups: []api.Backup{}, Away: map[string]string{}, Warnings: warnings}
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

// jobLocks allows one transfer per target, and one backup per guest, at a time.
type jobLocks struct {
	mu      sync.Mutex
	targets map[string]chan struct{}
	guests  map[string]bool
}

// tryLockGuest takes the guest's lock without waiting. ok is false if the lock is held.
func (t *jobLocks) tryLockGuest(vm string) (unlock func(), ok bool) {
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
func (t *jobLocks) lockTarget(ctx context.Context, name string) (unlock func(), err error) {
	t.mu.Lock()
	if t.targets == nil {
		t.targets = map[string]chan struct{}{}
	}
	if t.targets[name] == nil {
		t.targets[name] = make(chan struct{}, 1)
	}
	lock := t.targets[name]
	t.mu.Unlock()
	select {
	case lock <- struct{}{}:
		return func() { <-lock }, nil
	case <-ctx.Done():
		return nil, errors.Join(ctx.Err())
	}
}

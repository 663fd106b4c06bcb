package backup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm"
)

// catalogLabel returns the label of a backup in the repository catalog, the list of backups that
// each target stores. The label holds the backup's ID, the guest's name and the ID of the cluster
// that wrote the backup, separated by spaces.
func catalogLabel(stored repository.Snapshot) string {
	snap, err := snapshot.FromRepositorySnapshot(stored)
	if err != nil {
		return ""
	}
	return snap.ID + " " + snap.Spec.Name + " " + provenanceOf(snap).Origin.ID
}

// catalogEntry is an entry of the list of backups that a target stores (the repository catalog),
// with its label parsed.
type catalogEntry struct {
	repository.CatalogEntry
	id, name, originID string
}

func parseEntry(e repository.CatalogEntry) catalogEntry {
	fields := append(strings.SplitN(e.Label, " ", 3), "", "")
	return catalogEntry{e, fields[0], fields[1], fields[2]}
}

func (l catalogEntry) String() string {
	return fmt.Sprintf("backup %s of %s from %s", l.id, l.name, l.Time.Local().Format(time.DateTime))
}

// missingBackups returns the backups that a target's own catalog lists, but whose record files are
// missing from the target. It writes nothing and reads no backup data.
func (b *Manager) missingBackups(ctx context.Context, target records.BackupTarget) (list []catalogEntry, err error) {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	r, err := b.repositories().get(ctx, target)
	if err != nil {
		return nil, err
	}
	missing, audited, err := r.MissingSnapshots(ctx)
	if err != nil || len(missing) == 0 {
		return nil, err
	}
	removed := b.unlistedRemovals(ctx, target.Name, audited)
	for _, e := range missing {
		if l := parseEntry(e); !removed.contains(l) {
			list = append(list, l)
		}
	}
	return list, nil
}

// missingWarnings returns a warning if backups have disappeared from a target. An unreadable target
// yields no warning.
func (b *Manager) missingWarnings(ctx context.Context, target records.BackupTarget) []string {
	missing, err := b.missingBackups(ctx, target)
	if err != nil || len(missing) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("backups are missing from target %s (%d), the newest is %s: see `vmctl backup check %[1]s`", target.Name, len(missing), missing[len(missing)-1])}
}

// audit compares a target's files with its repository catalog, the list of backups that it should
// contain, and returns what is missing. Older releases deleted backups without updating that
// catalog, so audit omits the deletions that this cluster's event logs show. If updateCatalog is
// set and nothing else is missing, audit updates the catalog.
func (b *Manager) audit(ctx context.Context, target records.BackupTarget, thorough, updateCatalog bool) (repository.MissingDataReport, error) {
	r, err := b.repositories().get(ctx, target)
	if err != nil {
		return repository.MissingDataReport{}, err
	}
	all, err := r.FindMissingData(ctx, thorough)
	if err != nil {
		return all, err
	}
	unexplained := all
	if len(all.Missing) > 0 || all.Orphaned > 0 {
		removed := b.unlistedRemovals(ctx, target.Name, all.Audited)
		unexplained.Missing = slices.DeleteFunc(slices.Clone(all.Missing), func(e repository.CatalogEntry) bool { return removed.contains(parseEntry(e)) })
		if all.Orphaned > 0 && removed.last.After(all.Audited) {
			if absent, err := b.newestAbsent(ctx, target); err == nil && len(absent) == 0 {
				unexplained.Orphaned, unexplained.Residue = 0, false
			}
		}
	}
	if updateCatalog && unexplained.IsClean() {
		if err = r.AcknowledgeMissingData(ctx, all); errors.Is(err, repository.ErrFull) { // a full target is no error: a later call updates the catalog
			err = nil
		}
	}
	return unexplained, err
}

// describeLosses returns a sentence for each missing or incomplete backup in f, and one for any
// data that belongs to no backup.
func describeLosses(f repository.MissingDataReport) (list []string) {
	for _, e := range f.Missing {
		list = append(list, parseEntry(e).String()+" is missing: its record is snapshots/"+e.ID)
	}
	for _, e := range f.Incomplete {
		list = append(list, parseEntry(e).String()+" needs packs that are missing or truncated")
	}
	if f.Orphaned > 0 {
		size := (vm.Size(f.Orphaned) + vm.KiB - 1) / vm.KiB * vm.KiB
		list = append(list, fmt.Sprintf("%v of data belong to no backup: a record is missing, or an older vmctl has removed or interrupted a backup", size))
	}
	return list
}

func acceptHint(target string) string {
	return fmt.Sprintf("If the target is still being copied, wait for the copy to finish. If the files are permanently lost, accept the loss: `vmctl backup check %s --accept-loss`.", target)
}

// requireComplete fails if files are missing from a target, as in an unfinished copy of a
// repository. Pruning such a target is unsafe: the blocks of a missing record look unreferenced,
// and retention would count backups that cannot be restored.
func (b *Manager) requireComplete(ctx context.Context, target records.BackupTarget, thorough, updateCatalog bool) error {
	f, err := b.audit(ctx, target, thorough, updateCatalog) // this comes first, so that an unreachable target is not reported as a missing directory
	if err != nil {
		return err
	}
	if list := describeLosses(f); len(list) > 0 {
		const maxListed = 5
		if len(list) > maxListed {
			list = append(list[:maxListed], fmt.Sprintf("and %d more", len(list)-maxListed))
		}
		return api.Errorf(api.Unsafe, "%s", strings.Join(list, "; ")).WithHint("%s", acceptHint(target.Name))
	}
	if path, isDirectory := strings.CutPrefix(target.URL, directoryScheme); isDirectory {
		path = filepath.Join(path, "snapshots")
		if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
			return api.Errorf(api.Unsafe, "%s is missing, so it is not known which blocks are needed", path).WithHint("Restore that directory. If the target has no backups, create it empty.")
		}
	}
	return nil
}

// acceptLoss accepts the target's missing data as permanently lost, and returns a description of
// each loss.
func (b *Manager) acceptLoss(ctx context.Context, target records.BackupTarget, remaining []storedBackup) ([]string, error) {
	r, err := b.repositories().get(ctx, target)
	if err != nil {
		return nil, err
	}
	f, err := r.FindMissingData(ctx, true)
	if err == nil {
		err = r.AcknowledgeMissingData(ctx, f)
	}
	if err != nil || f.IsClean() {
		return nil, err
	}
	b.needsPrune.Store(target.Name, true)
	b.Journal.Record(events.Warning, "backup-loss-accepted", "", fmt.Sprintf("the losses in target %s were accepted: %s", target.Name, strings.Join(describeLosses(f), "; ")))
	for _, e := range f.Missing {
		err = errors.Join(err, forgetMissing(b, target.Name, e.Guest, parseEntry(e).id, remaining))
	}
	return describeLosses(f), err
}

// forgetMissing removes a missing backup from the cluster's Catalog. all are the backups that still
// exist.
func forgetMissing(b *Manager, target, vm, id string, all []storedBackup) error {
	var removed storedBackup
	removed.VM, removed.ID, removed.target.Name = vm, id, target
	return forgetBackup(b, removed, slices.DeleteFunc(slices.Clone(all), func(t storedBackup) bool { return t.VM != vm }))
}

// newestAbsent returns the backup status of each guest whose newest backup, according to the
// Catalog, is not in the target. Such a backup is not necessarily lost: the user may swap removable
// disks at the target's path, and the backup may be on another disk.
func (b *Manager) newestAbsent(ctx context.Context, target records.BackupTarget) ([]records.BackupStatus, error) {
	// Read the statuses before listing the target. A backup is written before its status, so a
	// backup that finishes in between is not reported as absent.
	statuses, err := b.Catalog.guestStatuses("")
	if err != nil {
		return nil, err
	}
	list, damaged, err := listReadable(ctx, b, target)
	if err != nil || len(damaged) > 0 {
		return nil, err
	}
	present := map[string]bool{}
	for _, t := range list {
		present[t.ID] = true
	}
	return slices.DeleteFunc(statuses, func(r records.BackupStatus) bool {
		return r.Target != target.Name || r.LastID == "" || present[r.LastID] || !guestExists(b, r.VM)
	}), nil
}

func absentText(name string, r records.BackupStatus) string {
	return fmt.Sprintf("the newest backup of %s, from %s, is not in target %s. If you rotate disks there, it is on another disk", name, r.Last.Local().Format(time.DateTime), r.Target)
}

// abandonMissing gives up on a lost backup. It finds the first reachable target from which the
// backup with the given ID is missing. It then removes the backup from both lists that expect it:
// the target's own catalog and the cluster's Catalog. all are the backups that exist. The result
// has an empty ID if the backup is not missing anywhere.
func abandonMissing(ctx context.Context, b *Manager, id, from string, all []storedBackup, unreachable map[string]error) (removed storedBackup, err error) {
	targets, err := b.Catalog.targets()
	if err != nil {
		return removed, err
	}
	statuses, err := b.Catalog.guestStatuses("")
	if err != nil {
		return removed, err
	}
	for _, p := range targets {
		if from != "" && from != p.Name || unreachable[p.Name] != nil || slices.ContainsFunc(all, func(t storedBackup) bool { return t.target.Name == p.Name && t.ID == id }) {
			continue
		}
		missing, err := b.missingBackups(ctx, p)
		if err != nil {
			return removed, err
		}
		if i := slices.IndexFunc(missing, func(l catalogEntry) bool { return l.id == id }); i >= 0 {
			r, err := b.repositories().get(ctx, p)
			if err == nil {
				err = r.ForgetMissingSnapshots(ctx, missing[i].CatalogEntry)
			}
			if err != nil {
				return removed, targetError("forget missing backup "+id, err)
			}
			removed.VM = missing[i].Guest
		} else if i := slices.IndexFunc(statuses, func(r records.BackupStatus) bool { return r.Target == p.Name && r.LastID == id }); i >= 0 {
			removed.VM = statuses[i].VM
		} else {
			continue
		}
		removed.ID, removed.target.Name = id, p.Name
		b.Journal.Record(events.Info, "backup-removed", "", fmt.Sprintf("the missing backup %s in target %s was forgotten at the user's request", id, p.Name))
		return removed, forgetMissing(b, p.Name, removed.VM, id, all)
	}
	return removed, nil
}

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
	"sync"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/backupconfig"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/snapshot/repository"
	"vmctl/vm/specs"
)

// Maintainer checks the backups in targets, and removes them: by retention, or at the user's request.
type Maintainer struct {
	service.Base
	catalog *Catalog
	repos   *Repositories
	targets *Targets

	needsPrune sync.Map // names of targets that may hold data that no backup uses
	lastPrune  sync.Map // "target/repository ID" -> time of the last prune
}

// NewMaintainer returns a Maintainer.
func NewMaintainer(targets *Targets) *Maintainer {
	return &Maintainer{Base: targets.Base, catalog: targets.catalog, repos: targets.repos, targets: targets}
}

// CheckPlace checks the integrity of the backups in a target. It repairs damaged data from any
// intact copy.
func (m *Maintainer) CheckPlace(ctx context.Context, targetName string, o api.BackupCheckOptions,
	progress func(api.BackupProgress),
) (work api.BackupProgress, err error) {
	if m.repos.openOther != nil {
		points, err := m.repos.openOther(ctx, targetName)
		if err != nil {
			return work, err
		}
		if points != nil && points != m.repos.local.Opened() { // which also stands for an unknown site
			return m.checkPoints(ctx, targetName, points, o)
		}
	}
	target, err := m.catalog.target(targetName)
	if err != nil {
		return work, err
	}
	op := "check target " + target.Name
	work.Place, work.Phase = target.Name, api.SnapshotVerifying
	progress(work)
	r, err := m.repos.get(ctx, target)
	if err != nil {
		return work, targetError(op, err)
	}
	var others []*repository.Repository
	if local, err := repository.Open(ctx, m.repos.local.Backend(), repository.Options{}); err == nil {
		others = append(others, local)
	}
	found, err := r.Check(ctx, o.ReadData, others...)
	if err != nil {
		return work, targetError(op, err)
	}
	work.Check = &api.BackupCheck{
		Backups: found.Snapshots, ReadBytes: found.Bytes, Damaged: found.Damaged,
		Healed: found.Healed, Broken: []string{}, ReadOnly: found.ReadOnly,
	}
	m.recordRepairs(target.Name, found.Damaged, found.Healed)
	list, lost, err := m.targets.listReadable(ctx, target)
	if err != nil {
		return work, targetError(op, err)
	}
	for _, key := range lost {
		work.Check.Broken = append(work.Check.Broken, "the record of a backup cannot be read: "+removeDamagedCommand(key)+" removes it")
	}
	if o.AcceptLoss {
		if work.Check.Accepted, err = m.acceptLoss(ctx, target, list); err != nil {
			return work, targetError(op, err)
		}
	}
	if err := m.checkComplete(ctx, target, list, work.Check); err != nil {
		return work, targetError(op, err)
	}
	work.Check.Warnings = append(work.Check.Warnings, suspectWarnings(list)...)
	var damaged []string
	for _, broken := range found.Broken {
		if slices.ContainsFunc(lost, func(key string) bool { return strings.Contains(broken, key) }) {
			continue
		}
		key, part, _ := strings.Cut(broken, " ")
		if i := slices.IndexFunc(list, func(t storedBackup) bool { return t.Key == key }); i >= 0 {
			damaged = append(damaged, list[i].ID)
			broken = fmt.Sprintf("backup %s of %s: %s", list[i].ID, list[i].Spec.Name, part)
		}
		work.Check.Broken = append(work.Check.Broken, oneLine(fmt.Errorf("%s", broken)))
	}
	if err := m.catalog.recordCheck(target.Name, list, damaged); err != nil {
		return work, err
	}
	if len(work.Check.Broken) > 0 {
		text := fmt.Sprintf("target %s has damaged backups: %s", target.Name, strings.Join(work.Check.Broken, "; "))
		m.Journal.Record(events.Warning, "backup-damaged", "", text)
	}
	work.Phase, work.Progress = api.SnapshotDone, 1
	return work, nil
}

// recordRepairs tells of damage that no later check finds, although it may be the first sign of a failing disk.
func (m *Maintainer) recordRepairs(target string, damaged, healed int) {
	if healed > 0 {
		text := fmt.Sprintf("a check has repaired %d of %d damaged blocks in %s; examine its disk or server", healed, damaged, target)
		m.Journal.Record(events.Warning, "repository-repaired", "", text)
	}
}

// checkComplete looks for files that are missing from the target's repository, and adds them to the
// check result.
func (m *Maintainer) checkComplete(ctx context.Context, target records.BackupTarget, list []storedBackup, check *api.BackupCheck) error {
	f, err := m.audit(ctx, target, len(check.Broken) > 0, !check.ReadOnly)
	if err != nil {
		return err
	}
	// Data that belongs to no backup may mean that a backup's record was lost. A small amount
	// (f.Residue) is also a normal leftover of a prune by an older vmctl. If other clusters share
	// the target, this cluster cannot tell the two apart, so it only warns.
	if f.Residue && len(f.Missing)+len(f.Incomplete) == 0 && len(ownBackups(list)) < len(list) {
		check.Warnings = append(check.Warnings, describeLosses(f)[0]+". The target is not pruned until this is resolved. "+lossHint(target))
		return nil
	}
	if check.Incomplete = !f.IsClean(); check.Incomplete {
		check.Broken = append(check.Broken, describeLosses(f)...)
		if target.Lock > 0 {
			check.Warnings = append(check.Warnings, lossHint(target))
		}
		return nil
	}
	absent, err := m.newestAbsent(ctx, target)
	for _, r := range absent {
		check.Warnings = append(check.Warnings, absentText(m.Guests.NameOf(ha.GuestID(r.VM)), r))
	}
	return err
}

// audit compares a target's files with its repository catalog, the list of backups that it should
// contain, and returns what is missing. It omits the deletions that bypassed that
// catalog, and that this cluster's event logs show. If updateCatalog is
// set and nothing else is missing, audit updates the catalog.
func (m *Maintainer) audit(ctx context.Context, target records.BackupTarget, thorough, updateCatalog bool) (repository.MissingDataReport, error) {
	r, err := m.repos.get(ctx, target)
	if err != nil {
		return repository.MissingDataReport{}, err
	}
	all, err := r.FindMissingData(ctx, thorough)
	if err != nil {
		return all, err
	}
	if backupconfig.IsPast(target.URL) { // the past shows pruned packs too
		all.Orphaned, all.Residue, updateCatalog = 0, false, false
	}
	unexplained := all
	if len(all.Missing) > 0 || all.Orphaned > 0 {
		removed := m.targets.unlistedRemovals(ctx, target.Name, all.Audited)
		unexplained.Missing = slices.DeleteFunc(slices.Clone(all.Missing), func(e repository.CatalogEntry) bool { return removed.contains(parseEntry(e)) })
		if all.Orphaned > 0 && removed.last.After(all.Audited) {
			if absent, err := m.newestAbsent(ctx, target); err == nil && len(absent) == 0 {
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
		size := (specs.Size(f.Orphaned) + specs.KiB - 1) / specs.KiB * specs.KiB
		list = append(list, fmt.Sprintf("%v of data belong to no backup: a record is missing, or an older vmctl has removed or interrupted a backup", size))
	}
	return list
}

// requireComplete fails if files are missing from a target, as in an unfinished copy of a
// repository. Pruning such a target is unsafe: the blocks of a missing record look unreferenced,
// and retention would count backups that cannot be restored.
func (m *Maintainer) requireComplete(ctx context.Context, target records.BackupTarget, thorough, updateCatalog bool) error {
	f, err := m.audit(ctx, target, thorough, updateCatalog) // this comes first, so that an unreachable target is not reported as a missing directory
	if err != nil {
		return err
	}
	if list := describeLosses(f); len(list) > 0 {
		const maxListed = 5
		if len(list) > maxListed {
			list = append(list[:maxListed], fmt.Sprintf("and %d more", len(list)-maxListed))
		}
		return api.Errorf(api.Unsafe, "%s", strings.Join(list, "; ")).WithHint("%s", lossHint(target))
	}
	if path, isDirectory := strings.CutPrefix(target.URL, backupconfig.DirectoryScheme); isDirectory {
		path = filepath.Join(path, "snapshots")
		if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
			return api.Errorf(api.Unsafe, "%s is missing, so it is not known which blocks are needed", path).
				WithHint("Restore that directory. If the target has no backups, create it empty.")
		}
	}
	return nil
}

// acceptLoss accepts the target's missing data as permanently lost, and returns a description of
// each loss.
func (m *Maintainer) acceptLoss(ctx context.Context, target records.BackupTarget, remaining []storedBackup) ([]string, error) {
	r, err := m.repos.get(ctx, target)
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
	m.needsPrune.Store(target.Name, true)
	text := fmt.Sprintf("the losses in target %s were accepted: %s", target.Name, strings.Join(describeLosses(f), "; "))
	m.Journal.Record(events.Warning, "backup-loss-accepted", "", text)
	for _, e := range f.Missing {
		err = errors.Join(err, m.catalog.forgetMissing(target.Name, e.Guest, parseEntry(e).id, remaining))
	}
	return describeLosses(f), err
}

// newestAbsent returns the backup status of each guest whose newest backup, according to the
// Catalog, is not in the target. Such a backup is not necessarily lost: the user may swap removable
// disks at the target's path, and the backup may be on another disk.
func (m *Maintainer) newestAbsent(ctx context.Context, target records.BackupTarget) ([]records.BackupStatus, error) {
	// Read the statuses before listing the target. A backup is written before its status, so a
	// backup that finishes in between is not reported as absent.
	statuses, err := m.catalog.guestStatuses("")
	if err != nil {
		return nil, err
	}
	list, damaged, err := m.targets.listReadable(ctx, target)
	if err != nil || len(damaged) > 0 {
		return nil, err
	}
	present := map[string]bool{}
	for _, t := range list {
		present[t.ID] = true
	}
	return slices.DeleteFunc(statuses, func(r records.BackupStatus) bool {
		return r.Target != target.Name || r.LastID == "" || present[r.LastID] || !m.guestExists(r.VM)
	}), nil
}

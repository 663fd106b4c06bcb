package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/backupconfig"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/snapshots"
	"vmctl/node/service/storage"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm/disk"
)

// EventReader reads the event logs of this node and of the others.
type EventReader interface {
	Events(ctx context.Context, filter api.EventFilter) iter.Seq2[api.Event, error]
}

// Targets manages the backup targets and their plans. It lists and selects the backups in them, and copies to and from them.
type Targets struct {
	service.Base
	catalog *Catalog
	repos   *Repositories
	storage *storage.Service
	events  EventReader
	removed snapshots.RemovedNames

	locks     sync.Map // by target name: a channel that is full during a transfer
	downloads downloads

	lockAttempts lockAttempts
}

// NewTargets returns the Targets in the catalog of repos.
func NewTargets(base service.Base, repos *Repositories, storage *storage.Service, events EventReader, removed snapshots.RemovedNames) *Targets {
	return &Targets{Base: base, catalog: repos.catalog, repos: repos, storage: storage, events: events, removed: removed}
}

// AddPlace adds a backup target to all nodes.
func (ts *Targets) AddPlace(ctx context.Context, o api.BackupTargetOptions) (api.BackupTarget, error) {
	op := "add target " + o.Name
	if err := backupconfig.CheckTarget(o); err != nil {
		return api.BackupTarget{}, err
	}
	if path, ok := strings.CutPrefix(o.URL, backupconfig.DirectoryScheme); ok {
		if err := ts.storage.CheckOutsideGuestDirs(op, path); err != nil {
			return api.BackupTarget{}, err
		}
	}
	all, err := ts.catalog.targets()
	if err != nil {
		return api.BackupTarget{}, err
	}
	p := records.BackupTarget{
		Name: o.Name, URL: o.URL, Key: strings.TrimRight(o.Key, "\r\n"),
		AccessKey: o.AccessKey, SecretKey: o.SecretKey, Region: o.Region, Limit: o.LimitBytes,
	}
	if p.SessionToken, p.CA = o.SessionToken, o.CA; len(p.CA) > api.MostCA {
		return api.BackupTarget{}, api.Errorf(api.Usage, "%s: the CA is %d bytes long, and the limit is %d", op, len(p.CA), api.MostCA).
			WithHint("Pass --ca-file a file that contains only this server's CA.")
	}
	var before records.BackupTarget
	for _, old := range all {
		if old.Name == p.Name && o.IfAbsent {
			return api.BackupTarget{}, api.Errorf(api.Conflict, "%s: a target of that name already exists", op).WithField("name")
		}
		if old.Name == p.Name {
			before, p.URL = old, backupconfig.KeepSpelling(old.URL, p.URL)
		}
		if old.Name == p.Name && old.URL == p.URL && p.CA == "" { // the user is adding the target again, for example to change credentials, so keep its CA
			p.CA = old.CA
		}
		if old.Name == p.Name && old.URL == p.URL && p.AccessKey+p.SecretKey == "" { // as from a dump, which has no secrets
			p.AccessKey, p.SecretKey, p.SessionToken, p.Region = old.AccessKey, old.SecretKey, old.SessionToken, cmp.Or(p.Region, old.Region)
		}
		if old.Name == p.Name && old.URL == p.URL && p.Key == "" { // adding a target again keeps its encryption key
			p.Key = old.Key
		}
		if old.Name == p.Name && old.URL == p.URL { // keep the old encryption keys, for other removable disks that are swapped in at this path
			p.OtherKeys, p.Lock = keysExcept(old, p.Key), old.Lock
		}
		if old.Name == p.Name && old.URL != p.URL {
			return api.BackupTarget{}, api.Errorf(api.Conflict, "%s: a target of that name already exists at %s", op, old.URL).
				WithCause(model.CauseNameTaken).
				WithHint("Use another name, or remove the existing target: `vmctl backup target rm %s`. Its backups are not deleted.", o.Name)
		}
	}
	if o.LockSeconds != nil {
		p.Lock = backupconfig.LockPeriod(*o.LockSeconds)
	}
	if o.DryRun && p == before { // nothing would change, so the target need not be available
		return api.BackupTarget{Name: p.Name, URL: p.URL}, nil
	}
	if dir, ok := strings.CutPrefix(p.URL, backupconfig.DirectoryScheme); ok && !o.Force && before.URL != p.URL {
		if err := ts.storage.CheckSurvivesReboot(ctx, op, dir); err != nil {
			return api.BackupTarget{}, err
		}
	}
	if other, err := duplicateTarget(p, all); err != nil {
		return api.BackupTarget{}, err
	} else if other != "" {
		return api.BackupTarget{}, api.Errorf(api.Conflict, "%s: %s is already target %s", op, o.URL, other).
			WithHint("Use that target, or give this one its own directory or prefix. " +
				"Disks that rotate through one path are one target: add each under the same name.")
	}
	if err := ts.Peers.CheckSettingsWritable(ctx); err != nil { // a new repository is useless unless its key is stored
		return api.BackupTarget{}, service.Prefixed(op, err)
	}
	if p.Lock > 0 {
		err := ts.checkLockWorks(ctx, p, o.DryRun)
		if err != nil {
			return api.BackupTarget{}, targetError(op, err)
		}
	}
	created, err := ts.repos.openOrInit(ctx, &p, o.Key == "", o.DryRun)
	if err != nil {
		return api.BackupTarget{}, targetError(op, err)
	}
	var warnings []string
	if isEarlierKey(before, p.Key) { // it still serves this disk, because disks that rotate may each have their own key
		p.Key, p.OtherKeys = before.Key, keysExcept(p, before.Key)
		warnings = append(warnings, fmt.Sprintf("the backups in %s use an earlier key of target %s, whose current key stays the default for new disks. "+
			"If a lost host knows the earlier key, run `vmctl backup target rekey %[2]s --key-file FILE` with the current one", p.URL, p.Name))
	}
	if o.DryRun {
		return api.BackupTarget{Name: p.Name, URL: p.URL, Warnings: warnings, NewCredentials: before.Name != "" && credentialsOf(p) != credentialsOf(before)}, nil
	}
	// The lock comes first, so that no power cut leaves the target without it.
	err = ts.catalog.setLock(p)
	if err != nil {
		return api.BackupTarget{}, err
	}
	// Store the target even if the client has disconnected, or a generated key would be lost.
	err = ts.catalog.update(records.BackupTargetKey(p.Name), func(r *records.BackupCatalogEntry) error {
		if r.Target != nil && *r.Target != withoutLock(p) && *r.Target != withoutLock(before) {
			return records.ChangedMeanwhileError("target " + p.Name)
		}
		r.Target = &p
		return nil
	})
	if err != nil {
		return api.BackupTarget{}, err
	}
	ts.Journal.Record(events.Info, "backup-place-added", "", addedText(before, p))
	if p.Lock > 0 {
		err := ts.requestInspection(p)
		if err != nil { // the answer must still bring a new key
			warnings = append(warnings, "its earlier backups are locked within an hour: "+oneLine(err))
		}
	}
	view := ts.targetStatus(ctx, p)
	view.Warnings = slices.Concat(view.Warnings, warnings, ts.bucketWarnings(p))
	view.New = created
	if created && o.Key == "" && before.Key == "" { // a further rotating disk gets the target's key, which has been shown
		view.Key = p.Key
	}
	if path, ok := strings.CutPrefix(p.URL, backupconfig.DirectoryScheme); ok && disk.OnSameFileSystem(path, ts.StateDir) {
		view.Warnings = append(view.Warnings, path+" is on the same file system as this node's guests: "+
			"losing that file system loses their backups too. If a disk or share belongs there, it is not mounted")
	}
	return view, nil
}

// withoutLock returns a target as its own record has it.
func withoutLock(p records.BackupTarget) records.BackupTarget {
	p.Lock = 0
	return p
}

func credentialsOf(p records.BackupTarget) [5]string {
	return [...]string{p.AccessKey, p.SecretKey, p.SessionToken, p.Region, p.CA}
}

// duplicateTarget returns the name of another target with the same location as p, or "".
func duplicateTarget(p records.BackupTarget, all []records.BackupTarget) (string, error) {
	backend, err := backupconfig.NewBackend(p)
	if err != nil {
		return "", err
	}
	for _, other := range all {
		otherBackend, err := backupconfig.NewBackend(other)
		if err != nil || other.Name == p.Name { // an error means that a newer vmctl added the other target, with an unknown URL scheme
			continue
		}
		same := strings.TrimRight(backend.String(), "/") == strings.TrimRight(otherBackend.String(), "/")
		if strings.HasPrefix(p.URL, backupconfig.DirectoryScheme) && strings.HasPrefix(other.URL, backupconfig.DirectoryScheme) && !same {
			info, err := os.Stat(backend.String())
			otherInfo, failed := os.Stat(otherBackend.String())
			same = err == nil && failed == nil && os.SameFile(info, otherInfo)
		}
		if same {
			return other.Name, nil
		}
	}
	return "", nil
}

// targetStatus returns the API view of a target, with its plans, backup count and free space.
func (ts *Targets) targetStatus(ctx context.Context, p records.BackupTarget) api.BackupTarget {
	view := api.BackupTarget{
		Name: p.Name, URL: p.URL, Sealed: p.Key != "", Region: p.Region, CA: p.CA, LimitBytes: p.Limit, NextRuns: map[string][]api.Time{},
	}
	ts.addLockStatus(&view, p)
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	plans, err := ts.catalog.plans(p.Name)
	for _, plan := range plans {
		planView := api.BackupPlan{Schedule: plan.Schedule, Keep: plan.Keep, NoMemory: plan.NoMemory, Quiesce: plan.Quiesce}
		if plan.VM != "" {
			planView.VM, planView.RemovedVM = ts.Guests.NameOf(ha.GuestID(plan.VM)), ts.removedGuestName(ctx, p, plan)
		}
		view.Plans = append(view.Plans, planView)
		if runs := service.NextRuns(plan.Schedule, time.Now()); runs != nil {
			view.NextRuns[plan.Schedule] = runs
		}
	}
	if err != nil {
		view.Reason = oneLine(err)
		return view
	}
	list, err := ts.listTarget(ctx, p)
	if view.Backups = len(list); err != nil {
		view.Reason = oneLine(err)
		return view
	}
	view.ReadOnly, view.Warnings = isReadOnly(p), ts.missingWarnings(ctx, p)
	view.EarlierKey = ts.repos.lastKeyInUse(p.Name) != p.Key
	if r, err := ts.targetCapacity(ctx, p); err == nil && r.known {
		view.LeftBytes = &r.free
	}
	return view
}

// isReadOnly reports whether a target is a directory on a read-only file system, or a bucket as of an earlier time.
func isReadOnly(p records.BackupTarget) bool {
	path, isDirectory := strings.CutPrefix(p.URL, backupconfig.DirectoryScheme)
	return backupconfig.IsPast(p.URL) || (isDirectory && errors.Is(unix.Access(path, unix.W_OK), unix.EROFS))
}

// Places lists the backup targets.
func (ts *Targets) Places(ctx context.Context) ([]api.BackupTarget, error) {
	all, err := ts.catalog.targets()
	views := make([]api.BackupTarget, len(all))
	var wg sync.WaitGroup
	for i, p := range all {
		wg.Go(func() { views[i] = ts.targetStatus(ctx, p) })
	}
	wg.Wait()
	return views, err
}

// CheckPlaceIsAt refuses a target that has another URL than the caller has seen.
func (ts *Targets) CheckPlaceIsAt(targetName, url string) error {
	p, err := ts.catalog.target(targetName)
	if err == nil && p.URL != url {
		return api.Errorf(api.Conflict, "somebody has replaced target %s in the meantime: it is at %s now", targetName, p.URL).
			WithHint("Nothing was done. Look at the targets again.")
	}
	return err
}

// RemovePlace removes a backup target from all nodes. The data in the target is not deleted.
func (ts *Targets) RemovePlace(ctx context.Context, targetName string) error {
	if targetName == "" {
		return api.Errorf(api.Usage, "the target name is empty")
	}
	p, err := ts.catalog.target(targetName)
	if err != nil {
		return err
	}
	for _, g := range ts.Guests.List() {
		if needed, found := backupNeededBy(g.State()); found && needed.target == targetName {
			return api.Errorf(api.Conflict, "remove target %s: %s %s from there", targetName, g.Name(), needed.why).
				WithHint("`vmctl vm show %s` shows the progress of its disks. Its next start loads the memory.", g.Name())
		}
	}
	if err := ts.Peers.CheckSettingsWritable(ctx); err != nil {
		return service.Prefixed("remove target "+targetName, err)
	}
	guests, err := ts.catalog.guestStatuses("")
	if err := cmp.Or(err, ts.catalog.mark(records.FormerBackupURLPrefix+p.URL)); err != nil {
		return err
	}
	for _, g := range guests {
		if g.Target == targetName {
			statusKey, testKey := records.BackupStatusKey(g.VM, targetName), records.RestoreTestKey(g.VM, targetName)
			passedKey := records.PassedTestKey(g.VM, targetName)
			if err := errors.Join(ts.catalog.remove(statusKey), ts.catalog.remove(testKey), ts.catalog.remove(passedKey)); err != nil {
				return err
			}
		}
	}
	plans, err := ts.catalog.plans(targetName)
	if err != nil {
		return err
	}
	for _, plan := range plans {
		if err := ts.catalog.remove(records.BackupPlanKey(targetName, plan.VM)); err != nil {
			return err
		}
	}
	if err := errors.Join(ts.catalog.remove(records.DamagedBackupsKey(targetName)), ts.catalog.remove(records.BackupTargetKey(targetName))); err != nil {
		return err
	}
	err = ts.catalog.setLock(withoutLock(p))
	if err != nil {
		return err
	}
	ts.Journal.Record(events.Info, "backup-place-removed", "", fmt.Sprintf("removed backup target %s; the backups in %s are not deleted", targetName, p.URL))
	return nil
}

// bucketWarnings returns warnings about S3 settings that will fail later.
func (ts *Targets) bucketWarnings(p records.BackupTarget) (warnings []string) {
	if p.SessionToken != "" {
		warnings = append(warnings, fmt.Sprintf("backups to target %s will fail when its session token expires: "+
			"add the target again with a new token before then", p.Name))
	}
	if backupconfig.IsPast(p.URL) {
		warnings = append(warnings, fmt.Sprintf("target %s is read-only and renews no locks: restore its backups before those end", p.Name))
	}
	return warnings
}

// targetSpace is the free and total space of a target. It is unknown for a bucket without a size
// limit.
type targetSpace struct {
	known       bool
	free, total int64 // bytes
}

// targetCapacity returns the space left in a target, under its size limit or on its file system,
// whichever is smaller.
func (ts *Targets) targetCapacity(ctx context.Context, p records.BackupTarget) (r targetSpace, err error) {
	if p.Limit > 0 {
		backend, err := ts.repos.backend(ctx, p)
		if err != nil {
			return r, err
		}
		if quota, ok := backend.(*repository.QuotaBackend); ok {
			used, err := quota.UsedBytes(ctx)
			if err != nil {
				return r, err
			}
			r = targetSpace{true, max(0, p.Limit-used), p.Limit}
		}
	}
	path, isDirectory := strings.CutPrefix(p.URL, backupconfig.DirectoryScheme)
	if !isDirectory {
		return r, nil
	}
	free, total, err := disk.FileSystemSpace(path)
	if left := max(0, free-snapshot.ReservedFreeBytes(total)); err == nil && (!r.known || left < r.free) {
		r = targetSpace{true, left, total}
	}
	return r, err
}

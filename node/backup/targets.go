package backup

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/vm/disk"
)

var targetNamePattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$`)

// AddPlace adds a backup target to both nodes.
func (b *Manager) AddPlace(ctx context.Context, o api.BackupTargetOptions) (api.BackupTarget, error) {
	op := "add target " + o.Name
	if err := CheckTarget(o); err != nil {
		return api.BackupTarget{}, err
	}
	if path, ok := strings.CutPrefix(o.URL, directoryScheme); ok {
		if err := b.storage.CheckOutsideGuestDirs(op, path); err != nil {
			return api.BackupTarget{}, err
		}
	}
	all, err := b.Catalog.targets()
	if err != nil {
		return api.BackupTarget{}, err
	}
	p := records.BackupTarget{Name: o.Name, URL: o.URL, Key: strings.TrimRight(o.Key, "\r\n"), AccessKey: o.AccessKey, SecretKey: o.SecretKey, Region: o.Region, Limit: o.LimitBytes}
	if p.SessionToken, p.CA = o.SessionToken, o.CA; len(p.CA) > api.MostCA {
		return api.BackupTarget{}, api.Errorf(api.Usage, "%s: the CA is %d bytes long, and the limit is %d", op, len(p.CA), api.MostCA).WithHint("Pass --ca-file a file that contains only this server's CA.")
	}
	for _, old := range all {
		if old.Name == p.Name && old.URL == p.URL && p.CA == "" { // the user is adding the target again, for example to change credentials, so keep its CA
			p.CA = old.CA
		}
		if old.Name == p.Name && old.URL == p.URL && p.Key == "" { // adding a target again keeps its encryption key
			p.Key = old.Key
		}
		if old.Name == p.Name && old.URL == p.URL { // keep the old encryption keys, for other removable disks that are swapped in at this path
			p.OtherKeys = strings.Join(slices.DeleteFunc(targetKeys(old), func(key string) bool { return key == p.Key }), "\x00")
		}
		if old.Name == p.Name && old.URL != p.URL {
			return api.BackupTarget{}, api.Errorf(api.Conflict, "%s: a target of that name already exists at %s", op, old.URL).WithHint("Use another name, or remove the existing target: `vmctl backup target rm %s`. Its backups are not deleted.", o.Name)
		}
	}
	if other, err := duplicateTarget(p, all); err != nil {
		return api.BackupTarget{}, err
	} else if other != "" {
		return api.BackupTarget{}, api.Errorf(api.Conflict, "%s: %s is already target %s", op, o.URL, other).WithHint("Use that target, or give this one its own directory or prefix. Disks that rotate through one path are one target: add each under the same name.")
	}
	created, err := b.repositories().openOrInit(ctx, &p, o.Key == "", o.DryRun)
	if err != nil {
		return api.BackupTarget{}, targetError(op, err)
	}
	if o.DryRun {
		return api.BackupTarget{Name: p.Name, URL: p.URL}, nil
	}
	// Store the target even if the client has disconnected, or a generated key would be lost.
	if err := b.Catalog.update(records.BackupTargetKey(p.Name), func(r *records.BackupCatalogEntry) error { r.Target = &p; return nil }); err != nil {
		return api.BackupTarget{}, err
	}
	b.Journal.Record(events.Info, "backup-place-added", "", fmt.Sprintf("added backup target %s at %s", p.Name, p.URL))
	view := b.targetStatus(ctx, p)
	view.Warnings = append(view.Warnings, b.bucketWarnings(p)...)
	if view.New = created; created && o.Key == "" {
		view.Key = p.Key
	}
	if path, ok := strings.CutPrefix(p.URL, directoryScheme); ok && disk.OnSameFileSystem(path, b.StateDir) {
		view.Warnings = append(view.Warnings, path+" is on the same file system as this node's guests: losing that file system loses their backups too. If a disk or share belongs there, it is not mounted")
	}
	return view, nil
}

// CheckTarget validates the name and URL of a target without contacting it.
func CheckTarget(o api.BackupTargetOptions) error {
	if !targetNamePattern.MatchString(o.Name) {
		return api.Errorf(api.Usage, "%q is not a valid target name: use up to 63 letters, digits, dots, dashes and underscores", o.Name)
	}
	_, err := newBackend(records.BackupTarget{Name: o.Name, URL: o.URL, AccessKey: o.AccessKey, SecretKey: o.SecretKey, Region: o.Region})
	return err
}

// duplicateTarget returns the name of another target with the same location as p, or "".
func duplicateTarget(p records.BackupTarget, all []records.BackupTarget) (string, error) {
	backend, err := newBackend(p)
	if err != nil {
		return "", err
	}
	for _, other := range all {
		otherBackend, err := newBackend(other)
		if err != nil || other.Name == p.Name { // an error means that a newer vmctl added the other target, with an unknown URL scheme
			continue
		}
		same := strings.TrimRight(backend.String(), "/") == strings.TrimRight(otherBackend.String(), "/")
		if strings.HasPrefix(p.URL, directoryScheme) && strings.HasPrefix(other.URL, directoryScheme) && !same {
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
func (b *Manager) targetStatus(ctx context.Context, p records.BackupTarget) api.BackupTarget {
	view := api.BackupTarget{Name: p.Name, URL: p.URL, Sealed: p.Key != "", LimitBytes: p.Limit}
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	plans, err := b.Catalog.plans(p.Name)
	for _, plan := range plans {
		planView := api.BackupPlan{Schedule: plan.Schedule, Keep: plan.Keep, NoMemory: plan.NoMemory, Quiesce: plan.Quiesce}
		if plan.VM != "" {
			planView.VM, planView.RemovedVM = b.Guests.NameOf(ha.GuestID(plan.VM)), b.removedGuestName(ctx, p, plan)
		}
		view.Plans = append(view.Plans, planView)
	}
	if err != nil {
		view.Reason = oneLine(err)
		return view
	}
	list, err := b.listTarget(ctx, p)
	if view.Backups = len(list); err != nil {
		view.Reason = oneLine(err)
		return view
	}
	view.ReadOnly, view.Warnings = isReadOnly(p), b.missingWarnings(ctx, p)
	if r, err := b.targetCapacity(ctx, p); err == nil && r.known {
		view.LeftBytes = &r.free
	}
	return view
}

// isReadOnly reports whether a target is a directory on a read-only file system.
func isReadOnly(p records.BackupTarget) bool {
	path, isDirectory := strings.CutPrefix(p.URL, directoryScheme)
	return isDirectory && errors.Is(unix.Access(path, unix.W_OK), unix.EROFS)
}

// Places lists the backup targets.
func (b *Manager) Places(ctx context.Context) ([]api.BackupTarget, error) {
	all, err := b.Catalog.targets()
	views := make([]api.BackupTarget, len(all))
	var wg sync.WaitGroup
	for i, p := range all {
		wg.Go(func() { views[i] = b.targetStatus(ctx, p) })
	}
	wg.Wait()
	return views, err
}

// RemovePlace removes a backup target from both nodes. The data in the target is not deleted.
func (b *Manager) RemovePlace(_ context.Context, targetName string) error {
	if targetName == "" {
		return api.Errorf(api.Usage, "the target name is empty")
	}
	p, err := b.Catalog.target(targetName)
	if err != nil {
		return err
	}
	for _, g := range b.Guests.List() {
		if from := g.State().Record().InstantRestore; from != nil && !from.Complete && from.Target == targetName {
			return api.Errorf(api.Conflict, "remove target %s: %s is still streaming its disks from there", targetName, g.Name()).WithHint("`vmctl vm show %s` shows the progress.", g.Name())
		}
	}
	guests, err := b.Catalog.guestStatuses("")
	if err != nil {
		return err
	}
	for _, g := range guests {
		if g.Target == targetName {
			if err := errors.Join(b.Catalog.remove(records.BackupStatusKey(g.VM, targetName)), b.Catalog.remove(records.RestoreTestKey(g.VM, targetName))); err != nil {
				return err
			}
		}
	}
	plans, err := b.Catalog.plans(targetName)
	if err != nil {
		return err
	}
	for _, plan := range plans {
		if err := b.Catalog.remove(records.BackupPlanKey(targetName, plan.VM)); err != nil {
			return err
		}
	}
	if err := errors.Join(b.Catalog.remove(records.DamagedBackupsKey(targetName)), b.Catalog.remove(records.BackupTargetKey(targetName))); err != nil {
		return err
	}
	b.Journal.Record(events.Info, "backup-place-removed", "", fmt.Sprintf("removed backup target %s; the backups in %s are not deleted", targetName, p.URL))
	return nil
}

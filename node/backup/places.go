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

var placeName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$`)

// AddPlace implements api.BackupKeeper.
func (b *Backups) AddPlace(ctx context.Context, o api.BackupPlaceOptions) (api.BackupPlace, error) {
	what := "add place " + o.Name
	if !placeName.MatchString(o.Name) {
		return api.BackupPlace{}, api.Errorf(api.Usage, "%q is no name for a place: use up to 63 letters, digits, dots, dashes and underscores", o.Name)
	}
	if path, ok := strings.CutPrefix(o.URL, directoryKind); ok {
		if err := b.Commands.CheckUserPath(what, path); err != nil {
			return api.BackupPlace{}, err
		}
	}
	all, err := b.Book.places()
	if err != nil {
		return api.BackupPlace{}, err
	}
	p := records.BackupPlace{Name: o.Name, URL: o.URL, Key: strings.TrimRight(o.Key, "\r\n"), AccessKey: o.AccessKey, SecretKey: o.SecretKey, Region: o.Region, Limit: o.LimitBytes}
	if p.SessionToken, p.CA = o.SessionToken, o.CA; len(p.CA) > api.MostCA {
		return api.BackupPlace{}, api.Errorf(api.Usage, "%s: the CA has %d bytes, and %d are the most", what, len(p.CA), api.MostCA).WithHint("Give --ca-file a file with only the CA of this server.")
	}
	for _, old := range all {
		if old.Name == p.Name && old.URL == p.URL && p.CA == "" { // renewing credentials keeps the CA
			p.CA = old.CA
		}
		if old.Name == p.Name && old.URL == p.URL && p.Key == "" { // renewing credentials keeps the key
			p.Key = old.Key
		}
		if old.Name == p.Name && old.URL == p.URL { // keep the keys of the other rotating disks
			p.OtherKeys = strings.Join(slices.DeleteFunc(keysOf(old), func(key string) bool { return key == p.Key }), "\x00")
		}
		if old.Name == p.Name && old.URL != p.URL {
			return api.BackupPlace{}, api.Errorf(api.Conflict, "%s: there is one of that name at %s", what, old.URL).WithHint("Use another name, or have vmctl forget that one: `vmctl backup place rm %s`. Its backups stay.", o.Name)
		}
	}
	if other, err := sameAs(p, all); err != nil {
		return api.BackupPlace{}, err
	} else if other != "" {
		return api.BackupPlace{}, api.Errorf(api.Conflict, "%s: %s is place %s already", what, o.URL, other).WithHint("Use that place, or a directory or prefix of its own for this one. Disks that take turns at one path are one place: add each under the same name.")
	}
	made, err := b.opens().make(ctx, &p, o.Key == "")
	if err != nil {
		return api.BackupPlace{}, explain(what, err)
	}
	// Store the target even if the client has disconnected, or a generated key would be lost.
	if err := b.Book.change(records.BackupPlaceKey(p.Name), func(r *records.Backup) error { r.Place = &p; return nil }); err != nil {
		return api.BackupPlace{}, err
	}
	b.Commands.Journal.Record(events.Info, "backup-place-added", "", fmt.Sprintf("backups can be kept in place %s, %s", p.Name, p.URL))
	view := b.look(ctx, p)
	view.Warnings = append(view.Warnings, b.bucketWarnings(p)...)
	if view.New = made; made && o.Key == "" {
		view.Key = p.Key
	}
	if path, ok := strings.CutPrefix(p.URL, directoryKind); ok && disk.Same(path, b.Commands.StateDir) {
		view.Warnings = append(view.Warnings, path+" is on the same file system as the guests of this node: who loses these loses their backups, too. If a disk or share is to be there, it is not mounted")
	}
	return view, nil
}

// duplicateTarget returns the name of another target with the same location as p, or "".
func sameAs(p records.BackupPlace, all []records.BackupPlace) (string, error) {
	here, err := locate(p)
	if err != nil {
		return "", err
	}
	for _, other := range all {
		there, err := locate(other)
		if err != nil || other.Name == p.Name { // an error means a URL scheme of a newer vmctl
			continue
		}
		same := strings.TrimRight(here.String(), "/") == strings.TrimRight(there.String(), "/")
		if strings.HasPrefix(p.URL, directoryKind) && strings.HasPrefix(other.URL, directoryKind) && !same {
			one, err := os.Stat(here.String())
			two, failed := os.Stat(there.String())
			same = err == nil && failed == nil && os.SameFile(one, two)
		}
		if same {
			return other.Name, nil
		}
	}
	return "", nil
}

// targetStatus returns the API view of a target, with its plans, backup count and free space.
func (b *Backups) look(ctx context.Context, p records.BackupPlace) api.BackupPlace {
	view := api.BackupPlace{Name: p.Name, URL: p.URL, Sealed: p.Key != "", LimitBytes: p.Limit}
	ctx, cancel := context.WithTimeout(ctx, lookBound)
	defer cancel()
	plans, err := b.Book.plans(p.Name)
	for _, plan := range plans {
		said := api.BackupPlan{Schedule: plan.Schedule, Keep: plan.Keep, NoMemory: plan.NoMemory, Quiesce: plan.Quiesce}
		if plan.VM != "" {
			said.VM = b.Commands.Guests.NameOf(ha.GuestID(plan.VM))
		}
		view.Plans = append(view.Plans, said)
	}
	if err != nil {
		view.Reason = oneLine(err)
		return view
	}
	list, err := b.in(ctx, p)
	if view.Backups = len(list); err != nil {
		view.Reason = oneLine(err)
		return view
	}
	view.ReadOnly, view.Warnings = isReadOnly(p), b.missingWarnings(ctx, p)
	if r, err := b.roomIn(ctx, p); err == nil && r.known {
		view.LeftBytes = &r.left
	}
	return view
}

// isReadOnly reports whether a target is a directory on a read-only file system.
func isReadOnly(p records.BackupPlace) bool {
	path, isDirectory := strings.CutPrefix(p.URL, directoryKind)
	return isDirectory && errors.Is(unix.Access(path, unix.W_OK), unix.EROFS)
}

// Places implements api.BackupKeeper.
func (b *Backups) Places(ctx context.Context) ([]api.BackupPlace, error) {
	all, err := b.Book.places()
	views := make([]api.BackupPlace, len(all))
	var wg sync.WaitGroup
	for i, p := range all {
		wg.Go(func() { views[i] = b.look(ctx, p) })
	}
	wg.Wait()
	return views, err
}

// RemovePlace implements api.BackupKeeper.
func (b *Backups) RemovePlace(_ context.Context, name string) error {
	if name == "" {
		return api.Errorf(api.Usage, "the name of the place is empty")
	}
	p, err := b.Book.place(name)
	if err != nil {
		return err
	}
	for _, g := range b.Commands.Guests.List() {
		if from := g.Now().Record.Filling; from != nil && !from.Whole && from.Place == name {
			return api.Errorf(api.Conflict, "remove place %s: %s still gets its disks from there", name, g.Name()).WithHint("`vmctl vm show %s` says how far that is.", g.Name())
		}
	}
	guests, err := b.Book.guests("")
	if err != nil {
		return err
	}
	for _, g := range guests {
		if g.Place == name {
			if err := errors.Join(b.Book.forget(records.BackupGuestKey(g.VM, name)), b.Book.forget(records.BackupTrialKey(g.VM, name))); err != nil {
				return err
			}
		}
	}
	plans, err := b.Book.plans(name)
	if err != nil {
		return err
	}
	for _, plan := range plans {
		if err := b.Book.forget(records.BackupPlanKey(name, plan.VM)); err != nil {
			return err
		}
	}
	if err := errors.Join(b.Book.forget(records.BackupDamageKey(name)), b.Book.forget(records.BackupPlaceKey(name))); err != nil {
		return err
	}
	b.Commands.Journal.Record(events.Info, "backup-place-removed", "", fmt.Sprintf("place %s is not used any more; the backups in %s stay", name, p.URL))
	return nil
}

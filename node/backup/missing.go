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

// catalogLabel returns a backup's label in the repository catalog: its ID, guest name and origin
// ID, separated by spaces.
func label(kept repository.Snapshot) string {
	one, err := snapshot.Parse(kept)
	if err != nil {
		return ""
	}
	return one.ID + " " + one.Spec.Name + " " + provenanceOf(one).Origin.ID
}

// catalogEntry is an entry of the repository catalog with its label parsed.
type listed struct {
	repository.Entry
	id, name, originID string
}

func parseEntry(e repository.Entry) listed {
	words := append(strings.SplitN(e.Label, " ", 3), "", "")
	return listed{e, words[0], words[1], words[2]}
}

func (l listed) String() string {
	return fmt.Sprintf("backup %s of %s of %s", l.id, l.name, l.Time.Local().Format(time.DateTime))
}

// missingBackups returns the backups that the repository catalog lists but whose records are
// missing. It writes nothing and reads no packs.
func (b *Backups) missingIn(ctx context.Context, place records.BackupPlace) (list []listed, err error) {
	ctx, cancel := context.WithTimeout(ctx, lookBound)
	defer cancel()
	r, err := b.opens().get(ctx, place)
	if err != nil {
		return nil, err
	}
	missing, audited, err := r.Missing(ctx)
	if err != nil || len(missing) == 0 {
		return nil, err
	}
	removed := b.unlistedRemovals(ctx, place.Name, audited)
	for _, e := range missing {
		if l := parseEntry(e); !removed.include(l) {
			list = append(list, l)
		}
	}
	return list, nil
}

// missingWarnings returns a warning if records are missing from a target. An unreadable target
// yields no warning.
func (b *Backups) missingWarnings(ctx context.Context, place records.BackupPlace) []string {
	missing, err := b.missingIn(ctx, place)
	if err != nil || len(missing) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("backups are missing in place %s (%d), the newest is %s: see `vmctl backup check %[1]s`", place.Name, len(missing), missing[len(missing)-1])}
}

// audit returns what is missing from a target, except backups that this cluster deleted with a
// release that predates the repository catalog. If updateCatalog is set and nothing else is
// missing, audit updates the repository catalog.
func (b *Backups) audit(ctx context.Context, place records.BackupPlace, thorough, record bool) (repository.Findings, error) {
	r, err := b.opens().get(ctx, place)
	if err != nil {
		return repository.Findings{}, err
	}
	all, err := r.Audit(ctx, thorough)
	if err != nil {
		return all, err
	}
	left := all
	if len(all.Missing) > 0 || all.Orphaned > 0 {
		removed := b.unlistedRemovals(ctx, place.Name, all.Audited)
		left.Missing = slices.DeleteFunc(slices.Clone(all.Missing), func(e repository.Entry) bool { return removed.include(parseEntry(e)) })
		if all.Orphaned > 0 && removed.last.After(all.Audited) {
			if absent, err := b.newestAbsent(ctx, place); err == nil && len(absent) == 0 {
				left.Orphaned, left.Residue = 0, false
			}
		}
	}
	if record && left.Clean() {
		if err = r.Accept(ctx, all); errors.Is(err, repository.ErrFull) { // the update can wait for free space
			err = nil
		}
	}
	return left, err
}

// describeLosses returns one sentence for each finding.
func losses(f repository.Findings) (list []string) {
	for _, e := range f.Missing {
		list = append(list, parseEntry(e).String()+" is missing: its record is snapshots/"+e.ID)
	}
	for _, e := range f.Incomplete {
		list = append(list, parseEntry(e).String()+" needs packs that are missing or cut short")
	}
	if f.Orphaned > 0 {
		size := (vm.Size(f.Orphaned) + vm.KiB - 1) / vm.KiB * vm.KiB
		list = append(list, fmt.Sprintf("%v of data belong to no backup: a record is missing, or an older vmctl has removed or interrupted a backup", size))
	}
	return list
}

func acceptHint(place string) string {
	return fmt.Sprintf("If the place is a copy, let the copy finish. If the files are lost for good, accept that: `vmctl backup check %s --accept-loss`.", place)
}

// requireComplete fails if files are missing from a target, as in an unfinished copy of a
// repository. Pruning such a target is unsafe: the blocks of a missing record look unreferenced,
// and retention would count backups that cannot be restored.
func (b *Backups) isComplete(ctx context.Context, place records.BackupPlace, thorough, record bool) error {
	f, err := b.audit(ctx, place, thorough, record) // first, because it reports an unreachable target
	if err != nil {
		return err
	}
	if list := losses(f); len(list) > 0 {
		const most = 5
		if len(list) > most {
			list = append(list[:most], fmt.Sprintf("and %d more", len(list)-most))
		}
		return api.Errorf(api.Unsafe, "%s", strings.Join(list, "; ")).WithHint("%s", acceptHint(place.Name))
	}
	if path, isDirectory := strings.CutPrefix(place.URL, directoryKind); isDirectory {
		path = filepath.Join(path, "snapshots")
		if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
			return api.Errorf(api.Unsafe, "%s is missing, so it is not known which blocks are needed", path).WithHint("Put that directory back. If the place has no backups, make an empty one.")
		}
	}
	return nil
}

// acceptLoss accepts the target's missing data as permanently lost, and returns a description of
// each loss.
func (b *Backups) acceptLoss(ctx context.Context, place records.BackupPlace, left []there) ([]string, error) {
	r, err := b.opens().get(ctx, place)
	if err != nil {
		return nil, err
	}
	f, err := r.Audit(ctx, true)
	if err == nil {
		err = r.Accept(ctx, f)
	}
	if err != nil || f.Clean() {
		return nil, err
	}
	b.unused.Store(place.Name, true)
	b.Commands.Journal.Record(events.Warning, "backup-loss-accepted", "", fmt.Sprintf("the losses in place %s are accepted: %s", place.Name, strings.Join(losses(f), "; ")))
	for _, e := range f.Missing {
		err = errors.Join(err, unlistMissing(b, place.Name, e.Guest, parseEntry(e).id, left))
	}
	return losses(f), err
}

// forgetMissing removes a missing backup from the cluster's Catalog. all are the backups that still
// exist.
func unlistMissing(b *Backups, place, vm, id string, all []there) error {
	var gone there
	gone.VM, gone.ID, gone.place.Name = vm, id, place
	return unlist(b, gone, slices.DeleteFunc(slices.Clone(all), func(t there) bool { return t.VM != vm }))
}

// newestAbsent returns the status rows of guests whose newest recorded backup is not in the target.
// This alone is not a loss, because the backup may be on another disk that rotates through the same
// path.
func (b *Backups) newestAbsent(ctx context.Context, place records.BackupPlace) ([]records.BackupGuest, error) {
	known, err := b.Book.guests("") // first: a backup is written before it is recorded
	if err != nil {
		return nil, err
	}
	list, damaged, err := readable(ctx, b, place)
	if err != nil || len(damaged) > 0 {
		return nil, err
	}
	present := map[string]bool{}
	for _, t := range list {
		present[t.ID] = true
	}
	return slices.DeleteFunc(known, func(r records.BackupGuest) bool {
		return r.Place != place.Name || r.LastID == "" || present[r.LastID] || !isKnown(b, r.VM)
	}), nil
}

func absentText(name string, r records.BackupGuest) string {
	return fmt.Sprintf("the newest backup of %s, of %s, is not in place %s. If disks take turns there, it is on another disk", name, r.Last.Local().Format(time.DateTime), r.Place)
}

// abandonMissing removes the backup with the given ID from the catalogs of the first target from
// which it is missing. all are the backups that exist; unreachable targets are skipped. The result
// has an empty ID if the backup is not missing anywhere.
func giveUp(ctx context.Context, b *Backups, id, from string, all []there, away map[string]error) (gone there, err error) {
	places, err := b.Book.places()
	if err != nil {
		return gone, err
	}
	known, err := b.Book.guests("")
	if err != nil {
		return gone, err
	}
	for _, p := range places {
		if from != "" && from != p.Name || away[p.Name] != nil || slices.ContainsFunc(all, func(t there) bool { return t.place.Name == p.Name && t.ID == id }) {
			continue
		}
		missing, err := b.missingIn(ctx, p)
		if err != nil {
			return gone, err
		}
		if i := slices.IndexFunc(missing, func(l listed) bool { return l.id == id }); i >= 0 {
			r, err := b.opens().get(ctx, p)
			if err == nil {
				err = r.Forget(ctx, missing[i].Entry)
			}
			if err != nil {
				return gone, explain("give up backup "+id, err)
			}
			gone.VM = missing[i].Guest
		} else if i := slices.IndexFunc(known, func(r records.BackupGuest) bool { return r.Place == p.Name && r.LastID == id }); i >= 0 {
			gone.VM = known[i].VM
		} else {
			continue
		}
		gone.ID, gone.place.Name = id, p.Name
		b.Commands.Journal.Record(events.Info, "backup-removed", "", fmt.Sprintf("the missing backup %s in place %s is given up by its user", id, p.Name))
		return gone, unlistMissing(b, p.Name, gone.VM, id, all)
	}
	return gone, nil
}

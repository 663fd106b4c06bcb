package backup

import (
	"context"
	"fmt"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm/localtime"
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
	return fmt.Sprintf("backup %s of %s from %s", l.id, l.name, localtime.Format(l.Time))
}

// missingBackups returns the backups that a target's own catalog lists, but whose record files are
// missing from the target. It writes nothing and reads no backup data.
func (ts *Targets) missingBackups(ctx context.Context, target records.BackupTarget) (list []catalogEntry, err error) {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	r, err := ts.repos.get(ctx, target)
	if err != nil {
		return nil, err
	}
	missing, audited, err := r.MissingSnapshots(ctx)
	if err != nil || len(missing) == 0 {
		return nil, err
	}
	removed := ts.unlistedRemovals(ctx, target.Name, audited)
	for _, e := range missing {
		if l := parseEntry(e); !removed.contains(l) {
			list = append(list, l)
		}
	}
	return list, nil
}

// missingWarnings returns a warning if backups have disappeared from a target. An unreadable target
// yields no warning.
func (ts *Targets) missingWarnings(ctx context.Context, target records.BackupTarget) []string {
	missing, err := ts.missingBackups(ctx, target)
	if err != nil || len(missing) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("backups are missing from target %s (%d), the newest is %s: see `vmctl backup check %[1]s`",
		target.Name, len(missing), missing[len(missing)-1])}
}

// lossHint says what to do about missing files. A locked bucket has only hidden them, and accepting the loss would end their locks.
func lossHint(target records.BackupTarget) string {
	if target.Lock > 0 {
		return fmt.Sprintf("The bucket keeps deleted files locked, so the backups can be restored: add it under another name with "+
			"`vmctl backup target add` and --as-of a time before the loss. Look for an intruder, or a lifecycle rule that expires files. "+
			"`vmctl backup check %s --accept-loss` gives the files up.", target.Name)
	}
	return fmt.Sprintf("If the target is still being copied, wait for the copy to finish. "+
		"If the files are permanently lost, accept the loss: `vmctl backup check %s --accept-loss`.", target.Name)
}

func absentText(name string, r records.BackupStatus) string {
	return fmt.Sprintf("the newest backup of %s, from %s, is not in target %s. If you rotate disks there, it is on another disk",
		name, localtime.Format(r.Last), r.Target)
}

// removals holds the backups that this cluster deleted from a target without updating the target's list of
// backups (the repository catalog). Such deletions look like data loss. Only the event logs tell the two apart.
type removals struct {
	// audited is when the target's list of backups was last known to match its files. Earlier
	// deletion events are ignored: the list already reflects them, and their one-second timestamps
	// could match another backup by accident.
	audited time.Time
	backups map[string]bool // the deleted backups, each under the identifier in its event: guest and time, record key, or backup ID
	last    time.Time       // time of the latest deletion of a backup whose record was readable
}

// removedText returns the event message for a deleted backup.
func removedText(t storedBackup, by string) string {
	return fmt.Sprintf("the backup of %s of %s is removed from target %s%s (backup %s, origin %s)",
		t.Spec.Name, localtime.Format(t.Time), t.target.Name, by, t.ID, t.origin)
}

// unlistedRemovals searches the event logs of all nodes for backups that were deleted
// without updating the target's list of backups. An unreadable log is skipped. That is safe: the
// backups then count as lost, which only suspends pruning.
func (ts *Targets) unlistedRemovals(ctx context.Context, target string, audited time.Time) removals {
	found := removals{audited: audited, backups: map[string]bool{}}
	for _, filter := range []api.EventFilter{{}, {Peer: true}} {
		for event, err := range ts.events.Events(ctx, filter) {
			if err != nil {
				ts.Log.Info("cannot read which backups were removed", "peer", filter.Peer, "error", err)
				break
			}
			// A host of 0.5.0 has not migrated its log, and this host may have run 0.5.0 again since its migration.
			found.add(records.WithUnlistedRemoval(event), target)
		}
	}
	return found
}

func (r *removals) add(event api.Event, target string) {
	if event.Kind != "backup-removed" || event.Time.Before(r.audited) {
		return
	}
	id := event.Detail[records.DetailUnlisted]
	if id == "" || event.Detail[records.DetailTarget] != target {
		return
	}
	r.backups[id] = true
	if event.Detail[records.DetailWasReadable] != "" && event.Time.After(r.last) {
		r.last = event.Time.Time
	}
}

func (r removals) contains(l catalogEntry) bool {
	return r.backups[l.name+" of "+localtime.Format(l.Time)] || r.backups[l.ID] || r.backups[l.id]
}

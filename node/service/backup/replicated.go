package backup

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"vmctl/node/backupconfig"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/service/snapshots"
)

// markRecheck is how long a mark of replication is believed to be as it was written. A target's drive may be swapped.
const markRecheck = 10 * time.Minute

type writtenMark struct {
	isReplicated bool
	at           time.Time
}

// markReplicated tells a target which of this node's guests a second site may run. Their earlier backups cannot say so.
func (w *targetWorker) markReplicated(ctx context.Context, target records.BackupTarget, now time.Time) {
	if isReadOnly(target) {
		return
	}
	if w.marks == nil {
		w.marks = map[string]writtenMark{}
	}

	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	for _, g := range w.Guests.List() {
		isReplicated, isKnown := w.Guests.StartGate().IsReplicated(g.ID)
		last := w.marks[g.ID]
		isCurrent := last.isReplicated == isReplicated && now.Sub(last.at) < markRecheck
		retryKey := "mark " + g.ID
		if !isKnown || !g.IsOwner() || isCurrent || w.isBackingOff(retryKey, now) {
			continue
		}

		repo, err := w.targets.repos.get(ctx, target)
		if err == nil {
			err = repo.SetReplicated(ctx, g.ID, isReplicated)
		}
		w.recordAttempt(retryKey, err)
		if err == nil {
			w.marks[g.ID] = writtenMark{isReplicated: isReplicated, at: now}
		} else if isReplicated && !last.isReplicated {
			text := fmt.Sprintf("cannot note in target %s that %s is replicated: %s", target.Name, g.Name(), oneLine(err))
			w.Journal.RecordThrottled(events.Warning, "dr-damaged", g.Name(), text)
		}
	}
}

// gateIfReplicated precedes the restore of a guest that does not exist here. The guest then asks its other site before it starts.
func (ts *Targets) gateIfReplicated(ctx context.Context, found storedBackup) (warnings []string, _ error) {
	attempt := "find out whether " + found.Spec.Name + " was replicated"
	isReplicated, err := found.store.Repository().IsReplicated(ctx, found.VM)
	if err != nil {
		return nil, targetError(attempt, err)
	}
	status, err := ts.catalog.guestStatus(found.VM, found.target.Name)
	if err != nil {
		return nil, err
	}

	isUnknownHere := found.foreign || status.LastID == "" // a standalone node keeps its origin when it loses its database
	if isUnknownHere {
		warnings = append(warnings, snapshots.SameIdentityWarning(found.Spec.Name))
	}
	if isReplicated || snapshots.WasReplicated(found.Record) {
		return warnings, ts.Guests.StartGate().NoteRestored(found.VM, found.VM, true)
	}
	if !isUnknownHere {
		return nil, nil
	}

	inTarget, _, err := ts.listReadable(ctx, found.target)
	if err != nil {
		return nil, targetError(attempt, err)
	}
	if !mayLackMark(found, inTarget) {
		return warnings, nil
	}

	warnings = append(warnings, fmt.Sprintf("the backups of %s are too old to say whether a second site may have promoted it, "+
		"so it waits for that site's answer, or for `vmctl vm start %[1]s --confirm-not-promoted`", found.Spec.Name))
	return warnings, ts.Guests.StartGate().NoteRestored(found.VM, found.VM, true)
}

// mayLackMark reports whether a backup's cluster has last backed the guest up with release 0.4.0. Only that release could
// replicate a guest without marking it, and it was the first to number its backups.
func mayLackMark(found storedBackup, inTarget []storedBackup) bool {
	last := found.provenance
	for _, other := range inTarget {
		if other.VM == found.VM && other.origin == found.origin && other.provenance.Sequence > last.Sequence {
			last = other.provenance
		}
	}
	return last.Sequence > 0 && !last.MarksReplication
}

// markTimeout is how long a command waits for a target to take a mark.
const markTimeout = 10 * time.Second

// MarkReplicated marks a guest in all targets now, and returns a warning for each that it could not mark. The scheduler retries those.
func (ts *Targets) MarkReplicated(ctx context.Context, id, name string) []string {
	targets, err := ts.catalog.targets()
	if err != nil {
		return []string{fmt.Sprintf("cannot note in the backup targets that %s is replicated: %s", name, oneLine(err))}
	}

	ctx, cancel := context.WithTimeout(ctx, markTimeout)
	defer cancel()
	warnings := make([]string, len(targets))
	var writers sync.WaitGroup
	for i, target := range targets {
		if backupconfig.IsPast(target.URL) {
			continue
		}
		writers.Go(func() {
			repo, err := ts.repos.get(ctx, target)
			if err == nil {
				err = repo.SetReplicated(ctx, id, true)
			}
			if err != nil {
				warnings[i] = fmt.Sprintf("cannot note in target %s that %s is replicated, so run `vmctl dr site add` "+
					"before you restore it from there on another cluster: %s", target.Name, name, oneLine(err))
			}
		})
	}
	writers.Wait()
	return slices.DeleteFunc(warnings, func(text string) bool { return text == "" })
}

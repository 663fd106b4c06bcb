package dr

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"vmctl/node/events"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

const (
	maintenanceInterval = 10 * time.Second
	// pruneInterval batches the search for unreferenced data, which reads all hash trees.
	pruneInterval       = time.Hour
	urgentPruneInterval = 2 * time.Minute
	scrubInterval       = 7 * 24 * time.Hour
	urgentScrubInterval = 24 * time.Hour
	// scrubStamp is a file in a source's repository whose time is that of the last scrub.
	scrubStamp = "scrubbed"
)

// noteGarbage schedules a prune, which comes soon if isUrgent is set.
func (in *inboxes) noteGarbage(source string, hasGarbage, isUrgent bool) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if box := in.opened[source]; box != nil {
		box.hasGarbage, box.isFull = box.hasGarbage || hasGarbage, box.isFull || isUrgent
	}
}

func (in *inboxes) beginPrune(box *inbox) (isDue bool) {
	in.mu.Lock()
	defer in.mu.Unlock()
	since := time.Since(box.pruned)
	if isDue = box.hasGarbage && (since > pruneInterval || box.isFull && since > urgentPruneInterval); isDue {
		box.hasGarbage, box.isFull, box.pruned = false, false, time.Now()
	}
	return isDue
}

// maintain frees the space of removed points and finds damaged ones, until ctx is done.
func (in *inboxes) maintain(ctx context.Context) {
	defer task.Start(ctx, func(ctx context.Context) { in.maintainEach(ctx, time.Hour, in.scrubIfDue) })()
	in.maintainEach(ctx, maintenanceInterval, in.pruneIfDue)
}

func (in *inboxes) maintainEach(ctx context.Context, interval time.Duration, do func(context.Context, string, *inbox) error) {
	task.Every(ctx, interval, func() {
		sources, _ := in.sources.All() // Run reports an error
		for name, source := range sources {
			box, err := in.open(ctx, name, source, false)
			if err != nil {
				continue // another node's, or the next point reports it
			}
			if err := do(ctx, name, box); err != nil && ctx.Err() == nil {
				in.journal.RecordThrottled(events.Warning, "dr-damaged", "", fmt.Sprintf("cannot maintain the recovery points of site %s: %s", name, describe(err)))
			}
		}
	})
}

// pruneIfDue also removes the records that are damaged, which nothing could restore, and which would stop every prune.
func (in *inboxes) pruneIfDue(ctx context.Context, source string, box *inbox) error {
	if err := in.checkStreamedRecords(ctx, source, box.store); err != nil {
		return err
	}
	if !in.beginPrune(box) {
		return box.store.FinishPrune(ctx)
	}
	err := in.checkRecordsPresent(ctx, source, box)
	if err == nil {
		_, err = box.store.Prune(ctx)
	}
	for _, key := range snapshot.UnreadableSnapshotKeys(err) {
		if box.store.Remove(ctx, key) == nil {
			in.journal.Record(events.Alarm, "dr-damaged", "", fmt.Sprintf("the damaged record %s of a recovery point of site %s was removed", key, source))
		}
	}
	box.isDamaged.Store(errors.Is(err, repository.ErrDamaged))
	in.noteGarbage(source, err != nil, false)
	if box.isDamaged.Load() {
		return fmt.Errorf("%w; no space is freed until that is repaired, or `vmctl backup check %s --accept-loss` gives it up", err, storeName(source))
	}
	return err
}

// checkStreamedRecords fails if a guest streams from a point whose record is lost, because a prune would free that guest's blocks.
func (in *inboxes) checkStreamedRecords(ctx context.Context, source string, store *snapshot.Store) error {
	for _, g := range in.guests.List() {
		from := g.State().Record().InstantRestore
		if from == nil || from.Complete || from.Target != storeName(source) {
			continue
		}
		_, err := store.Get(ctx, from.Key)
		if err != nil {
			return fmt.Errorf("nothing is pruned while %s streams from a point without a record: %w", g.Name(), err)
		}
	}
	return nil
}

// checkRecordsPresent fails while records of points are missing, until they return or the user gives them up.
func (in *inboxes) checkRecordsPresent(ctx context.Context, source string, box *inbox) error {
	report, err := box.store.Repository().FindMissingRecords(ctx)
	if report.Inherited > 0 {
		in.noteGarbage(source, true, false) // a prune must follow the release
		box.reportInherited.Do(func() {
			text := fmt.Sprintf("%d bytes that an older vmctl has received from site %s are not pruned, because some have no record. "+
				"That is usual. If you miss no recovery point, run `vmctl backup check %s --accept-loss`", report.Inherited, source, storeName(source))
			in.journal.Record(events.Info, "old-data-kept", "", text)
		})
	}
	if err != nil || report.IsClean() {
		return err
	}
	return fmt.Errorf("records are missing, so no space is freed; `vmctl backup check %s` lists them, and --accept-loss gives them up", storeName(source))
}

// scrubIfDue reads all of a repository once a week. The next point fetches the damaged blocks that have no spare.
func (in *inboxes) scrubIfDue(ctx context.Context, source string, box *inbox) error {
	stamp := filepath.Join(box.dir, scrubStamp)
	info, err := os.Stat(stamp)
	interval := scrubInterval
	if box.isDamaged.Load() {
		interval = urgentScrubInterval
	}
	if err == nil && time.Since(info.ModTime()).Abs() < interval {
		return nil
	}
	if err == nil {
		if err := in.scrub(ctx, source, box); err != nil {
			return err
		}
	}
	return os.WriteFile(stamp, nil, 0o600)
}

func (in *inboxes) scrub(ctx context.Context, source string, box *inbox) error {
	broken, err := box.store.Scrub(ctx)
	if len(broken) > 0 {
		text := fmt.Sprintf("%d disks in recovery points of site %s are damaged; new points are complete again. Check the drive of %s",
			len(broken), source, box.dir)
		in.journal.Record(events.Alarm, "dr-damaged", "", text)
	}
	return err
}

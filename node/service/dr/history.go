package dr

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/offsite"
	"vmctl/node/service"
	"vmctl/vm/disk"
)

// RemovePoints implements api.DisasterRecovery.
func (s *Service) RemovePoints(ctx context.Context, guestName, site string, o api.DRRemovePointsOptions) (result api.DRRemovedPoints, _ error) {
	st, err := s.find(guestName, site)
	if err != nil {
		return result, err
	}
	attempt := "remove recovery points of " + st.name()
	if st.hasRemotePoints() {
		return result, api.Errorf(api.Conflict, "%s: only site %s can remove the points that it has", attempt, st.claim.Site).WithHint("Run the command there.")
	}
	inbox, err := s.inboxes.of(ctx, st)
	if err != nil {
		return result, err
	}

	w := s.workerOf(st.id)
	if !w.intake.tryLock() {
		w.endSession() // a transfer can take days
		w.intake.lock()
	}
	defer w.intake.unlock()

	removed, err := w.removeChosen(ctx, st, inbox, o)
	if len(removed) > 0 {
		err = errors.Join(err, w.noteRemoval(context.WithoutCancel(ctx), st))
	}
	if err != nil {
		return result, service.Prefixed(attempt, err)
	}

	result.Removed = []api.DRPoint{}
	for _, point := range removed {
		result.Removed = append(result.Removed, viewPoint(point.Summary(time.Now())))
	}
	if len(removed) > 0 {
		text := fmt.Sprintf("recovery points of %s from site %s were removed on request: %d, from %.8s to %.8s",
			st.name(), st.claim.Site, len(removed), removed[0].ID, removed[len(removed)-1].ID)
		s.Journal.Record(events.Warning, "dr-points-removed", "", text)
	}

	var freed int64
	err = s.inboxes.checkStreamedRecords(ctx, st.claim.Site, inbox.Store)
	if err == nil {
		freed, err = inbox.Store.Prune(ctx)
	}
	result.FreedBytes = max(0, freed)
	if err != nil {
		s.inboxes.noteGarbage(st.claim.Site, true, true)
		result.Warnings = append(result.Warnings, "a later prune has to free the space: "+describe(err))
	}
	return result, nil
}

// removeChosen returns the points that it has tried to remove. The caller must hold the intake's lock.
func (w *worker) removeChosen(ctx context.Context, st standing, inbox offsite.Inbox, o api.DRRemovePointsOptions) ([]offsite.Point, error) {
	lock := w.claims.lock(w.id) // a promotion chooses its point under this lock
	defer lock.unlock()

	contents, err := inbox.List(ctx)
	if err != nil {
		return nil, err
	}
	chosen, err := selectPoints(st, contents.Points, o)
	if err != nil {
		return nil, err
	}

	if len(chosen) == len(contents.Points) {
		return nil, api.Errorf(api.Unsafe, "no point would remain").WithHint("Keep one, or end the replication with `vmctl dr disable %s`.", st.name())
	}
	for _, point := range chosen {
		if w.service.isInUse(point.Snapshot) {
			return nil, api.Errorf(api.Conflict, "point %.8s is in use by a guest, a test or a move", point.ID).
				WithHint("Nothing was removed. Leave it out, or try again later.")
		}
	}
	return chosen, inbox.Remove(ctx, contents, chosen)
}

// selectPoints returns the points that any of the options selects, oldest first.
func selectPoints(st standing, points []offsite.Point, o api.DRRemovePointsOptions) (chosen []offsite.Point, _ error) {
	if slices.Contains(o.Points, "") || (len(o.Points) == 0 && o.After == "" && o.Before == "") {
		return nil, api.Errorf(api.Usage, "the ID of a point is missing")
	}

	sequences := map[string]uint64{}
	for _, prefix := range append([]string{o.After, o.Before}, o.Points...) {
		if prefix == "" {
			continue
		}
		point, err := choosePoint(st, points, prefix)
		if err != nil {
			return nil, err
		}
		sequences[prefix] = point.Sequence
	}

	for _, point := range points {
		isNamed := slices.ContainsFunc(o.Points, func(prefix string) bool { return sequences[prefix] == point.Sequence })
		isAfter := o.After != "" && point.Sequence > sequences[o.After]
		isBefore := o.Before != "" && point.Sequence < sequences[o.Before]
		if isNamed || isAfter || isBefore {
			chosen = append(chosen, point)
		}
	}
	return chosen, nil
}

// noteRemoval makes the status name a point that still exists, and ends the refusal of new ones. The caller must hold the intake's lock.
func (w *worker) noteRemoval(ctx context.Context, st standing) error {
	w.intake.noteRemoval()

	newest := w.readInbox(ctx, st).Newest()
	return w.claims.changeProgress(w.id, false, func(p *progress) {
		if newest.ID != "" && p.Point != newest.ID {
			p.Point = newest.ID
			p.Taken = newest.Taken
		}
	})
}

// expireAtHome applies retention at the dialing site, while the other one runs the guest.
func (w *worker) expireAtHome(ctx context.Context, st standing, points []offsite.Point, arrived offsite.Point) {
	if len(points) == 0 { // the listing has failed
		return
	}
	w.keepSupersededOnce(ctx, st)

	free, total, err := disk.FileSystemSpace(w.StateDir)
	isTight := err == nil && free < total/10+arrived.Bytes
	if isTight && len(points) > 3 {
		text := fmt.Sprintf("only the oldest and the newest recovery point of %s stay, because %s is short of space", st.name(), w.StateDir)
		w.Journal.RecordThrottled(events.Warning, "dr-points-removed", st.name(), text)
	}

	w.removeLocalPoints(ctx, append(keptAtHome(points, isTight, offsite.ReadClock()), arrived.ID)...)
}

// supersededMark says that a node has made the snapshots of the points that a generation has abandoned.
type supersededMark struct {
	Node       string `msgpack:"node,omitempty"`
	Generation uint64 `msgpack:"generation,omitempty"`
}

// needsSnapshot selects the abandoned points that have never had a snapshot. They stay for a day, and the user may remove it sooner.
func (w *worker) needsSnapshot(st standing) func(offsite.Point) bool {
	var mark supersededMark
	if st.progress != nil && st.progress.Superseded.Node == w.Node {
		mark = st.progress.Superseded
	}
	return func(p offsite.Point) bool { return st.claim.Abandons(p) && p.Generation >= mark.Generation }
}

// keepSupersededOnce needs the intake's lock, so that no point of an earlier generation follows. removeLocalPoints repeats what fails.
func (w *worker) keepSupersededOnce(ctx context.Context, st standing) {
	mark := supersededMark{Node: w.Node, Generation: st.claim.Tenure.Generation}
	if st.progress == nil || st.progress.Superseded == mark || st.claim.Tenure.HandoverPoint != "" {
		return
	}

	err := w.keepCopies(ctx, st, w.needsSnapshot(st))
	if err == nil {
		_ = w.claims.changeProgress(w.id, false, func(p *progress) { p.Superseded = mark })
	}
}

// keptAtHome returns the IDs of a day's history. Nobody has set space aside for that at the dialing site, so it yields to the
// guests there. The oldest point stays even then, because bad points may be what has taken the space.
func keptAtHome(points []offsite.Point, isTight bool, now offsite.Clock) (ids []string) {
	for i, verdict := range offsite.Retain(points, 0, now) {
		if verdict.IsKept {
			ids = append(ids, points[i].ID)
		}
	}

	if isTight && len(ids) > 2 {
		return []string{ids[0], ids[len(ids)-1]}
	}
	return ids
}

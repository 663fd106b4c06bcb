package topology

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/operation"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm/specs"
)

const (
	// A guest at rest is checked at most every stoppedCheckInterval. maxChecksPerRound keeps the cost the same for any number of guests.
	stoppedCheckInterval = 2 * time.Second
	maxChecksPerRound    = 25
	// doubtPatience is how long the partner may advertise no complete replica before it is asked. A starting agent opens its replicas meanwhile.
	doubtPatience = 3 * time.Second
	// maxResyncBackoff limits the delay after a failed resync, which continues where it has stopped.
	maxResyncBackoff = 5 * time.Minute

	alarmResyncFailing = "resync-failing"
)

// stoppedWatcher keeps the replicas of this node's stopped guests current, in any cluster. The lease record is its only
// stored state: whatever changes a stopped guest's disks marks the replica outdated there, and the watcher resyncs it. The
// watcher itself does the marking for the changes that vmctl has not made.
type stoppedWatcher struct {
	service.Base
	core    *lease.Driver
	watches map[*guest.Guest]*stoppedWatch
	workers sync.WaitGroup
}

// stoppedWatch is what the watcher remembers of a guest. It belongs to a worker while isBusy is set.
type stoppedWatch struct {
	guest       *guest.Guest
	isBusy      atomic.Bool
	resyncBegan time.Time // zero unless the worker resyncs; only the watcher's goroutine uses it

	seen        restingState
	checkedAt   time.Time
	needsResync bool
	sentSpec    specs.Spec // the last spec that the partner is known to have
	editStamp   string     // identifies the content of edited images at the last check
	examinedAt  time.Time  // when edited images were last examined for damage
	askAt       time.Time  // when to ask the partner about a replica that is in doubt, or zero
	failures    int
	retryAt     time.Time
}

// restingState changes whenever a guest must be checked at once.
type restingState struct {
	epoch, seat, version     uint64
	isOutdated, hasPartnerUp bool
}

// WatchStoppedGuests keeps the replicas of this node's stopped guests current until ctx is done.
func (s *Service) WatchStoppedGuests(ctx context.Context) {
	w := &stoppedWatcher{Base: s.Base, core: s.core, watches: map[*guest.Guest]*stoppedWatch{}}
	defer w.workers.Wait()
	task.Every(ctx, placementInterval, func() { w.round(ctx) })
}

func (w *stoppedWatcher) round(ctx context.Context) {
	var toCheck, toResync []*stoppedWatch
	resyncs := 0
	for _, s := range w.updateWatches() {
		if s.isBusy.Load() {
			if time.Since(s.resyncBegan) < firstSyncPatience {
				resyncs++
			}
			continue
		}
		if s.resyncBegan = (time.Time{}); !w.observe(s, s.guest.State()) {
			continue
		}
		if s.needsResync {
			toResync = append(toResync, s)
		} else if time.Since(s.checkedAt) >= stoppedCheckInterval {
			toCheck = append(toCheck, s)
		}
	}
	slices.SortFunc(toCheck, func(a, b *stoppedWatch) int { return a.checkedAt.Compare(b.checkedAt) })
	for _, s := range toCheck[:min(len(toCheck), maxChecksPerRound)] {
		s.checkedAt = time.Now()
		w.start(ctx, s, w.check)
	}
	slices.SortStableFunc(toResync, func(a, b *stoppedWatch) int {
		return cmp.Compare(b.guest.Spec().Recovery.Priority, a.guest.Spec().Recovery.Priority)
	})
	for _, s := range toResync[:min(len(toResync), max(0, maxFirstSyncs-resyncs))] {
		s.resyncBegan, s.needsResync, s.checkedAt = time.Now(), false, time.Time{}
		w.start(ctx, s, w.resync)
	}
}

// updateWatches returns a watch for each guest that this node owns, or that a worker still uses.
func (w *stoppedWatcher) updateWatches() []*stoppedWatch {
	maps.DeleteFunc(w.watches, func(g *guest.Guest, s *stoppedWatch) bool {
		isOver := !s.isBusy.Load() && (!g.IsOwner() || g.IsRemoved())
		if isOver {
			w.forgetFailures(s)
		}
		return isOver
	})
	for _, g := range w.Guests.List() {
		if w.watches[g] == nil && g.IsOwner() {
			w.watches[g] = &stoppedWatch{guest: g, sentSpec: g.Spec()}
		}
	}
	return slices.Collect(maps.Values(w.watches))
}

// observe notes a guest's state, and reports whether a worker may attend to the guest. A resync thus begins only after
// a round without a change, which spares it between the commands of a script.
func (w *stoppedWatcher) observe(s *stoppedWatch, now state.State) bool {
	if now.ReplicationPhase() == state.Synced {
		s.sentSpec = now.Record().Spec
	}
	if now.Partner() == "" || !isAtRest(now) {
		s.seen = restingState{}
		s.guest.SetKnownDamage("")
		w.forgetFailures(s)
		return false
	}
	seen := restingState{now.Epoch(), now.Seat(), now.Record().Version, now.IsReplicaOutdatedConfirmed(), w.Peers.IsReachable(now.Partner())}
	if seen != s.seen {
		s.seen, s.checkedAt, s.retryAt, s.askAt, s.needsResync = seen, time.Time{}, time.Time{}, time.Time{}, false
	}
	return !time.Now().Before(s.retryAt)
}

func (w *stoppedWatcher) start(ctx context.Context, s *stoppedWatch, work func(context.Context, *stoppedWatch) error) {
	s.isBusy.Store(true)
	w.workers.Go(func() {
		defer s.isBusy.Store(false)
		if err := work(ctx, s); err != nil && ctx.Err() == nil && !errors.Is(err, context.Canceled) {
			w.noteFailure(s, err)
		}
	})
}

// check finds out whether a guest's replica is current, and marks it outdated if it is not.
func (w *stoppedWatcher) check(ctx context.Context, s *stoppedWatch) error {
	g := s.guest
	status, err := w.core.GuestStatus(ctx, g.ID)
	if err != nil || len(status.Guests) == 0 || g.Activity().Uses(operation.All) {
		return err
	}
	record := status.Guests[0]
	edited, err := g.Primary.HasEditedImages(ctx)
	if record.Outdated {
		g.SetKnownDamage("") // the resync reports it
		s.needsResync = err == nil && s.seen.hasPartnerUp && !(edited && s.isStillBeingEdited())
		return err
	}
	if now := g.State(); now.Record().Placement == nil || isSettled(now) {
		w.forgetFailures(s)
	} else { // the former replica stays until this one has had a link
		s.needsResync = err == nil && !edited && s.seen.hasPartnerUp
	}
	if s.findsDamage(ctx, edited, err) { // the replica is the good copy, and the guest's next start fails over to it
		return nil
	}
	reason := "an image was modified outside of vmctl"
	if !edited {
		reason = w.whyPartnerIsBehind(ctx, s)
	}
	if reason == "" || !s.seen.hasPartnerUp && record.Bound == ha.FencingTiebreakerID { // the mark would have the partner powered off
		return nil
	}
	if err := g.Primary.CheckImagesReadable(ctx); err != nil {
		s.retryAt = time.Now().Add(5 * stoppedCheckInterval)
		return nil
	}
	g.TryStep(func() {
		if now := g.State(); isAtRest(now) && now.Record().Version == s.seen.version && !g.Activity().Uses(operation.All) {
			g.OutdatePeerReplicaAsync(w.core)
			w.Journal.RecordThrottled(events.Info, "replica-outdated", g.Name(), fmt.Sprintf("the replica of %s needs a resync, because %s", g.Name(), reason))
		}
	})
	return nil
}

// findsDamage publishes and reports whether an image is damaged, given the results of HasEditedImages. An examination reads
// all tables of a qcow2 image, so it is rarely repeated for the same content.
func (s *stoppedWatch) findsDamage(ctx context.Context, edited bool, err error) bool {
	damage := s.guest.State().KnownDamage()
	switch {
	case err != nil:
		damage, s.examinedAt = events.JoinLines(err.Error()), time.Time{}
	case !edited || damage == "" || s.isStillBeingEdited() || time.Since(s.examinedAt) > maxResyncBackoff:
		damage, _ = s.guest.Images.ImageDamage(ctx) // in doubt, the replica is outdated, but the resync examines the images again
		s.examinedAt = time.Now()
	}
	s.guest.SetKnownDamage(damage)
	return damage != ""
}

// isStillBeingEdited reports whether the guest's images have changed since the last call.
func (s *stoppedWatch) isStillBeingEdited() bool {
	before := s.editStamp
	s.editStamp = ""
	for _, d := range s.guest.Spec().LocalDisks() {
		s.editStamp += s.guest.DiskFileChangeToken(d) + "\n"
	}
	return s.editStamp != before
}

// whyPartnerIsBehind sends the partner a changed spec. It returns what else the partner lacks, or "".
func (w *stoppedWatcher) whyPartnerIsBehind(ctx context.Context, s *stoppedWatch) string {
	g := s.guest
	if spec := g.Spec(); !reflect.DeepEqual(spec, s.sentSpec) {
		if !s.seen.hasPartnerUp || g.Primary.SendStoppedSpec(ctx) != nil {
			return g.DescribePartner() + " has not received the changed spec"
		}
		s.sentSpec = spec
	}
	switch {
	case !s.seen.hasPartnerUp || !g.Primary.IsReplicaInDoubt():
		s.askAt = time.Time{}
	case s.askAt.IsZero():
		s.askAt = time.Now().Add(doubtPatience)
	case time.Now().After(s.askAt):
		if s.askAt = time.Now().Add(5 * doubtPatience); g.Primary.HasPartnerLostReplica(ctx) {
			return g.DescribePartner() + " reports that it is not usable"
		}
		s.needsResync = true // a link makes a replica of the disks that a migration has left there
	}
	return ""
}

func (w *stoppedWatcher) resync(ctx context.Context, s *stoppedWatch) error {
	g := s.guest
	spec := g.Spec()
	if err := resyncStoppedGuest(ctx, g); err != nil {
		return err
	}
	if g.State().IsReplicaInSyncConfirmed() {
		s.sentSpec = spec
		w.Alarms.RaiseOrClear(alarmResyncFailing, spec.Name, false, "") // an earlier agent may have raised it
		w.Journal.Record(events.Info, "replica-synced", spec.Name, fmt.Sprintf("the replica of the stopped guest %s is complete", spec.Name))
	}
	return nil
}

// noteFailure delays the next attempt. The second failure in a row raises an alarm, unless the partner is away, which has its own.
func (w *stoppedWatcher) noteFailure(s *stoppedWatch, err error) {
	g, reason := s.guest, events.JoinLines(err.Error())
	g.Log.Warn("cannot resync the replica of the stopped guest; will retry", "error", err)
	s.retryAt = time.Now().Add(min(placementRetryDelay<<min(s.failures, 10), maxResyncBackoff))
	if s.failures++; s.failures > 1 && w.Peers.IsReachable(g.State().Partner()) {
		g.SetResyncFailure(reason)
		w.Alarms.RaiseOrClear(alarmResyncFailing, g.Name(), true, fmt.Sprintf("the stopped guest %s has no current replica: %s", g.Name(), reason))
	}
}

func (w *stoppedWatcher) forgetFailures(s *stoppedWatch) {
	if s.failures > 0 {
		s.failures = 0
		s.guest.SetResyncFailure("")
		w.Alarms.RaiseOrClear(alarmResyncFailing, s.guest.Name(), false, "")
	}
}

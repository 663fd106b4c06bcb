package dr

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/offsite"
	"vmctl/snapshot"
	"vmctl/vm/wait"
)

const (
	// promotionSilence is how long a holder that has reported the guest running must have been silent.
	promotionSilence = 2*offsite.Heartbeat + 2*tick
	// inFlight is how long the last bytes of a site that has just failed may still arrive.
	inFlight = 2 * time.Second
)

// candidate is a guest and the point from which it is about to start.
type candidate struct {
	standing
	store *snapshot.Store
	point offsite.Point
}

// candidates returns the guests of a command in their start order, with their points pinned until release.
func (s *Service) candidates(ctx context.Context, site string, names []string, pointID string) (list []candidate, release func(), _ error) {
	var unpins []func()
	release = func() {
		for _, unpin := range unpins {
			unpin()
		}
	}
	if len(names) > 1 && pointID != "" {
		return nil, release, api.Errorf(api.Usage, "a recovery point belongs to one guest, and %d are named", len(names))
	}
	for _, name := range names {
		st, err := s.findToStart(ctx, name, site)
		if err != nil {
			return nil, release, err
		}
		if st.hasRemotePoints() {
			return nil, release, api.Errorf(api.Conflict, "%s belongs to this site, and its recovery points are at site %s", st.name(), st.claim.Site).
				WithHint("Run the command there.")
		}
		store, points, err := s.pointsOf(ctx, st)
		if err != nil {
			return nil, release, err
		}
		point, err := choosePoint(st, points, pointID)
		if err != nil {
			return nil, release, err
		}
		if !slices.ContainsFunc(list, func(c candidate) bool { return c.id == st.id }) {
			list, unpins = append(list, candidate{st, store, point}), append(unpins, s.inboxes.pin(point.ID))
		}
	}
	return inStartOrder(list), release, nil
}

// inStartOrder sorts guests by their priority, and puts each after those that it names.
func inStartOrder(rest []candidate) (ordered []candidate) {
	slices.SortStableFunc(rest, func(a, b candidate) int {
		return cmp.Compare(b.point.Spec.Recovery.Priority, a.point.Spec.Recovery.Priority)
	})
	for len(rest) > 0 {
		i := max(0, slices.IndexFunc(rest, func(c candidate) bool {
			return !slices.ContainsFunc(rest, func(other candidate) bool { return slices.Contains(c.point.Spec.Recovery.After, other.point.Spec.Name) })
		}))
		ordered = append(ordered, rest[i])
		rest = slices.Delete(rest, i, i+1)
	}
	return ordered
}

// Promote implements api.DisasterRecovery.
func (s *Service) Promote(ctx context.Context, guestName, site string, o api.DRPromoteOptions, onProgress func(api.DRProgress),
) (work api.DRProgress, _ error) {
	began, mapping := time.Now(), offsite.Mapping{Networks: o.Networks, Pools: o.Pools}
	if o.As != "" && len(o.Also) > 0 {
		return work, api.Errorf(api.Usage, "--as names one guest, and %d are promoted", len(o.Also)+1)
	}
	names := append([]string{guestName}, o.Also...)
	if len(names) > 1 && o.Point == "" { // a command that was interrupted can be repeated
		names = slices.DeleteFunc(names, func(name string) bool {
			st, err := s.find(name, site)
			isPromoted := err == nil && st.claim.IsHeld() && st.guest != nil && st.claim.Point != ""
			if isPromoted {
				work.Warnings = append(work.Warnings, "this site already has "+name)
			}
			return isPromoted
		})
	}
	list, release, err := s.candidates(ctx, site, names, o.Point)
	defer release()
	if err = cmp.Or(err, s.checkMapping(mapping)); err != nil {
		return work, err
	}
	for _, c := range list {
		if err := s.checkPromotable(c, o); err != nil {
			return work, err
		}
	}
	chosen := choices{name: o.As, mapping: mapping, size: o.GuestSize, allowUnencrypted: o.AllowUnencrypted}
	if err := s.checkFit(ctx, "promote", o.Force, chosen, list...); err != nil {
		return work, err
	}
	for i, c := range list {
		if err := s.storeRecalled(c.standing); err != nil {
			return work, withUntried(err, list[i+1:])
		}
		w := s.workerOf(c.id)
		work.VM, work.Phase = c.name(), api.DRWaiting
		onProgress(work)
		claim, point, err := w.claimByForce(ctx, began, o, mapping)
		if err == nil {
			work.Phase = api.DRStarting
			onProgress(work)
			err = w.awaitTakeover(ctx, claim.Tenure)
		}
		if err != nil {
			return work, withUntried(err, list[i+1:])
		}
		work.Warnings = append(work.Warnings, w.state().warnings...)
		work.Started = append(work.Started, api.DRStarted{
			VM: s.Guests.NameOf(ha.GuestID(c.id)), UUID: c.id, Point: viewPoint(point.Summary(time.Now())), Seconds: time.Since(began).Seconds(),
		})
	}
	work.Phase = api.DRDone
	return work, nil
}

func withUntried(err error, rest []candidate) error {
	failure := *api.AsError(err)
	for _, c := range rest {
		failure.Hint = strings.TrimSpace(failure.Hint + " " + c.name() + " has not been promoted.")
	}
	return &failure
}

func (s *Service) checkPromotable(c candidate, o api.DRPromoteOptions) error {
	attempt := "promote " + c.name()
	switch {
	case c.hasUnregisteredFiles():
		return c.checkNoUnregisteredFiles()
	case c.claim.IsHeld() && c.guest != nil:
		return api.Errorf(api.Conflict, "%s: this site already has it", attempt).
			WithHint("To begin again from another point, first remove it with `vmctl vm rm %s`.", c.name())
	case !c.claim.IsOwn && c.claim.Stage != offsite.Released:
		return api.Errorf(api.Conflict, "%s: this site is still saving its former disks", attempt).WithHint("See `vmctl dr status`.")
	case c.source == nil && c.enabled == nil:
		return api.Errorf(api.Unsafe, "%s: its replication has ended, so site %s would never hear of that", attempt, c.claim.Site).
			WithHint("Run `vmctl dr enable %s` first.", c.name())
	case !o.ConfirmSiteOff:
		return api.Errorf(api.Unsafe, "%s: if site %s is only cut off, the guest would run twice. The point is %v old",
			attempt, c.claim.Site, time.Since(c.point.Taken).Round(time.Second)).
			WithHint("Make sure that it does not run there, and add --confirm-site-off. While both sites work, use `vmctl dr move`.")
	}
	return s.checkPromotesHere(c, o.As)
}

// claimByForce begins this site's tenure once the holder has not reported the guest running for a while. That is the commit point.
func (w *worker) claimByForce(ctx context.Context, began time.Time, o api.DRPromoteOptions, mapping offsite.Mapping,
) (claim offsite.Claim, point offsite.Point, err error) {
	attempt := func() (isDone bool, _ error) {
		lock := w.claims.lock(w.id)
		defer lock.unlock()
		st, err := w.claims.standingOf(w.id)
		if err != nil {
			return true, err
		}
		heard := cmp.Or(lock.reportedRunning(), w.Peers.AgentStarted())
		switch {
		case st.claim.IsHeld() && st.guest != nil:
			return true, api.Errorf(api.Conflict, "promote %s: this site has taken it over meanwhile", st.name())
		case heard.After(began.Add(inFlight)):
			return true, api.Errorf(api.Unsafe, "promote %s: site %s has just reported that the guest runs there", st.name(), st.claim.Site).
				WithHint("Use `vmctl dr move`, or stop it there. If that site cannot be trusted, first shut it out: `vmctl dr accept %s --new-token`.", st.claim.Site)
		case time.Since(heard) < promotionSilence:
			return false, nil
		}
		_, points, err := w.service.pointsOf(ctx, st) // a newer one may have arrived
		if err == nil {
			point, err = choosePoint(st, points, o.Point)
		}
		if err != nil {
			return true, err
		}
		generation := offsite.NextGeneration(st.claim.Tenure.Generation, st.self())
		claim = st.claim.Next(offsite.Tenure{Generation: generation, Holder: st.self(), Starts: !point.Spec.Template, Name: o.As}, true)
		claim.Point, claim.Mapping = point.ID, mapping
		lock.notePromoted(generation)
		claim.Size = offsite.Size(o.GuestSize)
		if st.source != nil {
			claim.Kept = offsite.Fingerprint{} // a source's history may lack the point of the handover
			claim.IsAnnounced = st.claim.IsOwn && !st.claim.IsUntold() || st.isHandedOver()
		}
		return true, lock.store(claim)
	}
	for {
		if isDone, err := attempt(); isDone {
			return claim, point, err
		}
		if !wait.Sleep(ctx, tick/10) {
			return claim, point, context.Cause(ctx)
		}
	}
}

// awaitTakeover waits until the holder of a tenure, which may be either site, has started the guest.
func (w *worker) awaitTakeover(ctx context.Context, tenure offsite.Tenure) error {
	return w.until(ctx, func(st standing, now workerState) (bool, error) {
		switch id := takeoverID(tenure); {
		case !st.claim.Tenure.Is(tenure):
			return true, api.Errorf(api.Conflict, "generation %d of %s has begun meanwhile", st.claim.Tenure.Generation, st.name())
		case now.declined == id:
			return true, now.reason
		case now.theirs.Declined == id && now.theirs.Reason != nil:
			return true, fromSite(st.claim.Site, offsite.Refusal{Reason: now.theirs.Reason})
		}
		return st.claim.Stage == offsite.Held || (st.progress != nil && st.progress.Arrived == tenure.Generation), nil
	})
}

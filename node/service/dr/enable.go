package dr

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/offsite"
	"vmctl/node/records"
	"vmctl/node/service"
)

// Enable implements api.DisasterRecovery.
func (s *Service) Enable(ctx context.Context, guestName string, o api.DREnableOptions) (api.DRGuest, error) {
	g, err := s.OwnedGuest(guestName)
	if err != nil {
		return api.DRGuest{}, err
	}
	attempt := "replicate " + g.Name()
	st, err := s.claims.standingOf(g.ID)
	if err != nil {
		return api.DRGuest{}, err
	}
	isNew, formerSite, owesNotice := st.enabled == nil, st.claim.Site, st.owesNotice()
	settings, err := applyOptions(st.enabled, o)
	if err == nil {
		st, err = s.withChosenSite(st, o.Site)
	}
	if err == nil && st.progress != nil && st.claim.Site != formerSite {
		err = api.Errorf(api.Conflict, "it is replicated with site %s", formerSite).WithHint("A guest has one other site. First run `vmctl dr disable %s`.", g.Name())
	} else if err == nil && owesNotice && st.claim.Site != formerSite {
		err = api.Errorf(api.Unsafe, "site %s has not yet confirmed that the guest does not run there", formerSite).
			WithHint("If that site is gone for good, run `vmctl dr site rm %s`.", formerSite)
	}
	if err = cmp.Or(err, s.Peers.CheckSettingsWritable(ctx)); err != nil {
		return api.DRGuest{}, service.Prefixed(attempt, err)
	}
	w := s.workerOf(g.ID)
	if isNew || st.isOfFormerID() {
		err = w.claimAtHome(ctx, st)
	}
	store := func() error { return s.enable(g.ID, g.Name(), settings) }
	if err == nil && (isNew || st.enabled.StartsIfUnreachable && !settings.StartsIfUnreachable) {
		err = st.closeGate(ctx, store)
	} else if err == nil {
		err = store()
	}
	if err == nil {
		st, err = s.claims.standingOf(g.ID)
	}
	if err != nil {
		return api.DRGuest{}, service.Prefixed(attempt, err)
	}
	w.update(func(now *workerState) { now.isPointWanted = true })
	s.Journal.Record(events.Info, "dr-enabled", g.Name(), fmt.Sprintf("%s is replicated with site %s, with an RPO of %v", g.Name(), st.claim.Site, settings.RPO))
	s.Peers.SyncAll(ctx) // a failover right after this command must know whether the guest was running

	view := s.viewGuest(st)
	if s.MarkReplicated != nil {
		view.Warning = strings.Join(s.MarkReplicated(ctx, g.ID, g.Name()), "; ")
	}
	return view, nil
}

// applyOptions returns a guest's settings after a change. What the options omit stays.
func applyOptions(current *records.DRGuest, o api.DREnableOptions) (next records.DRGuest, _ error) {
	if next.RPO = api.DefaultRPO; current != nil {
		next = *current
	}
	if o.RPOSeconds != 0 {
		next.RPO = service.Seconds(o.RPOSeconds)
	}
	if o.Rate != nil {
		next.Rate = *o.Rate
	}
	if o.IfUnreachable != "" {
		next.StartsIfUnreachable = o.IfUnreachable == api.DRStart
	}
	return next, o.Check()
}

// withChosenSite defaults to the guest's present site, and then to the only one.
func (s *Service) withChosenSite(st standing, name string) (standing, error) {
	sites, err := s.sites.All()
	if name == "" && st.enabled != nil {
		name = st.claim.Site
	} else if name == "" && len(sites) == 1 {
		name = slices.Collect(maps.Keys(sites))[0]
	}
	if _, exists := sites[name]; err != nil || !exists {
		if err == nil && name == "" {
			err = api.Errorf(api.Usage, "no site was named").WithHint("Add one with `vmctl dr site add`, and name it with --to.")
		}
		return st, cmp.Or(err, errNoSite(name))
	}
	return s.claims.withSite(st, name)
}

// claimAtHome begins a tenure of this site for a guest that it already has, unless the other site runs the guest. Any earlier
// installation of this site then stops the guest.
func (w *worker) claimAtHome(ctx context.Context, st standing) error {
	if st.claim.IsFenced() {
		return nil // only the way back is switched on
	}
	mine := w.status(st, w.state())
	mine.Tenure, mine.Stage = offsite.Tenure{}, offsite.Known
	session, err := w.service.dial(ctx, st.claim.Site, *st.site, api.DRAsk, w.id, mine)
	if err != nil {
		return err
	}
	defer session.Close()
	theirs := session.Theirs().Tenure
	if theirs.Holder == offsite.Acceptor && theirs.Generation > st.claim.Tenure.Generation {
		return api.Errorf(api.Unsafe, "site %s has promoted it", st.claim.Site).
			WithHint("Stop it here. `vmctl dr move %s --from %s` keeps these disks as a snapshot, and brings that site's back.", st.guest.Name(), st.claim.Site)
	}

	err = session.Protocol().Check("site " + st.claim.Site)
	if err != nil {
		return api.Errorf(api.Conflict, "%v", err)
	}
	if st.enabled == nil {
		if err := checkStaysEncrypted(ctx, st, session.Theirs()); err != nil {
			return err
		}
	}
	return w.claims.claimOwnDisks(st, theirs.Generation)
}

func (s *Service) enable(id, name string, settings records.DRGuest) error {
	defer signal(s.changed)
	defer s.claims.saveSidecars(id)
	if err := s.claims.updateProgress(id, func(p *progress) { p.Name, p.RPO = plain(name), settings.RPO }); err != nil {
		return err
	}
	return s.claims.setEnabled(id, &settings)
}

// Disable implements api.DisasterRecovery.
func (s *Service) Disable(ctx context.Context, guestName, site string, o api.DRDisableOptions) error {
	st, err := s.find(guestName, site)
	if all, _ := s.findAll(guestName, site); err == nil && o.DeletePoints { // a deletion does not guess
		_, err = onlyOne(guestName, all)
	}
	if err != nil {
		return err
	}
	w, name := s.workerOf(st.id), st.name()
	switch {
	case st.claim.IsOwn && st.claim.Stage < offsite.Held:
		err = api.Errorf(api.Conflict, "this site is taking it over")
	case st.isLeaving() || w.state().request.ID != "":
		err = errBeingMoved()
	case st.source != nil:
		err = w.forget(ctx, st, o)
	default:
		err = w.disableAtHome(ctx, st, o)
	}
	if err == nil && s.doubts.isAnswered(st.id) {
		err = s.doubts.forget(st.id)
	}
	if err == nil {
		err = s.claims.removeProgress(st.id)
	}
	if err != nil {
		return service.Prefixed("end the replication of "+name, err)
	}
	s.Journal.Record(events.Warning, "dr-disabled", name, fmt.Sprintf("%s is no longer replicated with site %s", name, st.claim.Site))
	return nil
}

func errBeingMoved() error {
	return api.Errorf(api.Conflict, "it is being moved").WithHint("Wait for `vmctl dr move`, or interrupt it.")
}

// disableAtHome asks first, because a guest without replication starts without asking.
func (w *worker) disableAtHome(ctx context.Context, st standing, o api.DRDisableOptions) error {
	if o.DeletePoints {
		return api.Errorf(api.Usage, "only site %s can delete the points that it has", st.claim.Site)
	}
	st, err := w.ask(ctx, st)
	switch {
	case err != nil && !o.Force:
		return api.Errorf(api.Unsafe, "it may have been promoted: %s", api.AsError(err).Message).WithHint("If you know that it has not, add --force.")
	case st.claim.IsOwn && st.claim.Stage < offsite.Held || w.state().theirs.IsLeaving && !o.Force:
		return errBeingMoved()
	case !st.claim.IsOwn && (o.Force || st.isRemoved()):
		err := w.keepCopies(ctx, st, func(offsite.Point) bool { return true })
		if err == nil && o.Force && st.hasOwnGuest() {
			err = w.claims.claimOwnDisks(st, 0)
		}
		if err != nil {
			return err
		}
	}
	hasAnswered := err == nil
	if err = w.claims.setOwesNotice(w.id, true); err == nil {
		err = w.claims.setEnabled(w.id, nil)
	}
	if err != nil {
		return err
	}
	w.endSession()
	if st, err = w.claims.standingOf(w.id); err == nil && hasAnswered {
		_ = w.giveNotice(ctx, st) // the worker tries again
	}
	return nil
}

// giveNotice tells the other site that the replication has ended. If both sites run the guest, one of them thereby learns to stop it.
func (w *worker) giveNotice(ctx context.Context, st standing) error {
	if after, err := w.ask(ctx, st); err != nil || !after.claim.Tenure.Is(st.claim.Tenure) { // a site ignores the word of an earlier tenure
		return err
	}
	if st.claim.IsOwn && w.state().theirs.Stage != offsite.Released { // so far, only one of its nodes may know
		return nil
	}
	return w.claims.setOwesNotice(w.id, false)
}

// forget ends the accepting site's part. Its claim stays, so that a former holder still learns of a promotion.
func (w *worker) forget(ctx context.Context, st standing, o api.DRDisableOptions) error {
	if now := w.state(); now.session != nil {
		return api.Errorf(api.Conflict, "site %s still replicates it", st.claim.Site).WithHint("Run `vmctl dr disable` there first.")
	}
	if !o.DeletePoints {
		return api.Errorf(api.Unsafe, "that deletes its recovery points").WithHint("Add --delete-points.")
	}
	if st.awaitsRemoval() {
		return api.Errorf(api.Conflict, "this site still has its former disks").WithHint("If it works at site %s, run `vmctl vm rm %s` here.", st.claim.Site, st.name())
	}
	w.intake.lock()
	defer w.intake.unlock()
	inbox, err := w.inboxes.of(ctx, st)
	if err != nil {
		return err
	}
	list, err := inbox.Store.ListOfGuest(ctx, w.id)
	if slices.ContainsFunc(list, w.service.isInUse) {
		return api.Errorf(api.Conflict, "a guest is reading from one of its points")
	}
	for _, point := range list {
		err = errors.Join(err, inbox.Store.Remove(ctx, point.Key))
	}
	w.inboxes.noteGarbage(st.claim.Site, true, true)
	return err
}

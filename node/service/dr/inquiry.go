package dr

import (
	"context"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/offsite"
)

// This file asks the other site about the guests that have a doubt.

// settleDoubt returns nil if a guest has no doubt, or its site has answered. Its claim then says whether it may start.
func (s *Service) settleDoubt(ctx context.Context, id string) error {
	d, err := s.doubts.of(id)
	if err != nil || d == nil {
		return err
	}
	st, err := s.claims.standingOf(id)
	if err != nil {
		return err
	}

	hasNoSession := st.enabled != nil && st.claim.IsHeld() && (st.site == nil || st.isOfFormerID())
	switch {
	case d.Original != "" && !st.claim.IsFenced():
		err = s.askForOriginal(ctx, st, *d)
	case hasNoSession && d.IsOverruled:
		_, err = s.workerOf(id).ask(ctx, st)
	case !st.isDecidedByClaim():
		err = s.askWhoHolds(ctx, st, d.Site)
	}
	if err != nil {
		return err
	}
	return s.doubts.noteAnswer(id, *d)
}

// dialInDoubt asks a site for its tenure of a guest, and states none.
func (s *Service) dialInDoubt(ctx context.Context, st standing) (*offsite.Session, error) {
	if st.isOnlyReceived() {
		return nil, api.Errorf(api.Conflict, "site %s holds it", st.claim.Site)
	}
	if st.site == nil || st.guest == nil {
		return nil, api.Errorf(api.NotFound, "that site is unknown here; run `vmctl dr site add` or `vmctl dr accept` again")
	}
	return s.dial(ctx, st.claim.Site, *st.site, api.DRAsk, st.id, offsite.Status{Site: st.self(), IsRunning: st.guest.ShouldRun()})
}

// reportDuplicate follows the news that another site holds a guest.
func (s *Service) reportDuplicate(g *guest.Guest, site string) {
	if g.IsRunning() {
		s.Journal.Record(events.Alarm, "dr-superseded", g.Name(), g.Name()+" has run here although site "+site+" holds it, and is being stopped")
	}
}

// askWhoHolds fences the guest if the other site holds it. The tenure of a former installation of this site is left to `dr enable`.
func (s *Service) askWhoHolds(ctx context.Context, st standing, site string) error {
	st, err := s.claims.withSite(st, site)
	if err != nil {
		return err
	}

	session, err := s.dialInDoubt(ctx, st)
	if err != nil {
		return err
	}
	defer session.Close()
	if session.Theirs().Tenure.Holder != offsite.Acceptor {
		return nil
	}

	whole := st
	whole.id = ""
	listing, _ := s.listWherever(ctx, whole) // a warning says so if the settings stay unknown

	s.reportDuplicate(st.guest, site)
	if _, err := s.workerOf(st.id).hear(site, session); err != nil {
		return err
	}
	_, err = s.enableAsRemembered(st.id, st.guest.Name(), listing) // for the way back
	return err
}

// settleDoubts asks for this node's guests, which may have been started before their site was added again. A stopped guest asks
// when it starts, because the other site can promote it until then.
func (s *Service) settleDoubts(ctx context.Context) {
	all, _ := s.doubts.all() // a start reports an error
	for id, d := range all {
		st, err := s.claims.standingOf(id)
		if err != nil || st.guest == nil || !st.guest.IsOwner() {
			continue
		}

		if st.guest.ShouldRun() || st.guest.IsRunning() || d.isReplacedByClaim(st) {
			_ = s.settleDoubt(ctx, id)
		}
	}

	claimed, _ := s.claims.standings() // Run reports an error
	for _, st := range claimed {
		hasNoSession := st.enabled != nil && st.isOfFormerID()
		if hasNoSession && st.guest != nil && st.guest.IsOwner() && st.guest.ShouldRun() {
			_, _ = s.workerOf(st.id).ask(ctx, st) // the next round asks again
		}
	}
}

// overruleDoubt asks first, because an answer outranks the user's belief.
func (s *Service) overruleDoubt(ctx context.Context, id string) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout/2)
	defer cancel()
	err := s.settleDoubt(ctx, id)
	if err == nil {
		return nil
	}
	return s.doubts.overrule(id)
}

// checkRecalled precedes a start. It makes sure that the database knows what the files and the other site know.
func (s *Service) checkRecalled(ctx context.Context, id string) error {
	if err := s.recallClaim(id, ""); err != nil {
		return err
	}
	s.claims.saveSidecars(id)

	d, err := s.doubts.of(id)
	if err != nil || d == nil || d.IsOverruled {
		return err
	}

	wasSeenRunning := s.Boot.Uptime() < s.clearances.of(id).seenUntil || s.isRunningElsewhere(id)
	if d.IsAnswered && wasSeenRunning {
		return nil
	}
	st, err := s.claims.standingOf(id)
	if err != nil {
		return err
	}

	needsAnswer := !d.IsAnswered || !st.startsIfUnreachable()
	err = s.settleDoubt(ctx, id)
	if err != nil && needsAnswer {
		return api.Errorf(api.Unsafe, "start %s: it may have a second site, which has not confirmed that it does not run there: %s. "+
			"If you know that it does not, use `vmctl vm start %[1]s --confirm-not-promoted`", s.Guests.NameOf(ha.GuestID(id)), api.AsError(err).Message)
	}
	return nil
}

package dr

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"github.com/google/uuid"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/offsite"
)

// doubt marks a UUID that another site may hold, although no claim makes it ask. A guest with that UUID, whether registered
// or restored, asks that site before each cold start and while it runs, until a claim takes that over.
type doubt struct {
	Site string `msgpack:"site"` // empty if unknown
	// IsOverruled lets the guest start and fail over on the user's word. The site is still asked.
	IsOverruled bool `msgpack:"overruled,omitempty"`
	// Original is the UUID by which the site knows a guest that was restored with a new one.
	Original string `msgpack:"original,omitempty"`
	// IsAnswered is set once the site has said that it does not hold the guest. A failover then needs no line.
	IsAnswered bool `msgpack:"answered,omitempty"`
}

func (s *Service) doubtIfUnclaimed(id, site string) error {
	st, err := s.standingOf(id)
	if err != nil || st.claim.Tenure.Generation > 0 {
		return err
	}
	before, err := s.doubts.Get(id)
	if err != nil || (before != nil && site == "") {
		return err
	}
	return s.doubts.Set(id, &doubt{Site: site})
}

// isOnlyReceived reports whether this site gets points of a guest that it has never held. Such a claim fences nothing.
func (st standing) isOnlyReceived() bool {
	return st.source != nil && st.rpo() > 0 && !st.claim.WasHeld
}

// doubtListed marks the guests that a site knows from this one, and that this one has forgotten.
func (s *Service) doubtListed(site string, listing offsite.Listing) error {
	ids := slices.Sorted(maps.Keys(listing.Guests))
	for _, id := range ids[:min(len(ids), maxClaimed)] {
		if uuid.Validate(id) != nil {
			continue
		}
		if err := s.doubtIfUnclaimed(id, site); err != nil {
			return err
		}
		if err := s.reattach(id, site); err != nil {
			return err
		}
	}
	return s.doubtSuccessors(site, listing)
}

// reattach gives a recalled claim, whose site is unknown or was mistyped, to the site that lists its guest.
func (s *Service) reattach(id, site string) error {
	s.claimMu.Lock()
	defer s.claimMu.Unlock()
	st, err := s.standingOf(id)
	if err != nil || st.enabled == nil || st.site != nil || st.source != nil {
		return err
	}

	// The claim makes a start ask, but the guest may be running already.
	if err := s.doubts.Set(id, &doubt{Site: site, IsOverruled: true}); err != nil {
		return err
	}
	st.claim.Site = site
	return s.storeClaim(id, st.claim)
}

// forgetDoubts follows the removal of a site, which can no longer answer.
func (s *Service) forgetDoubts(site string) error {
	all, err := s.doubts.All()
	for id, d := range all {
		if d.Site == site {
			err = cmp.Or(err, s.doubts.Set(id, nil))
		}
	}
	return err
}

// settleDoubt returns nil if a guest has no doubt, or its site has answered. Its claim then says whether it may start.
func (s *Service) settleDoubt(ctx context.Context, id string) error {
	d, err := s.doubts.Get(id)
	if err != nil || d == nil {
		return err
	}
	st, err := s.standingOf(id)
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
		err = s.workerOf(id).askWhoHolds(ctx, st, d.Site)
	}
	if err != nil {
		return err
	}
	return s.noteAnswer(id, *d)
}

// noteAnswer keeps a doubt until a claim replaces it, because the other site can still promote its copy.
func (s *Service) noteAnswer(id string, asked doubt) error {
	st, err := s.standingOf(id)
	if err != nil {
		return err
	}
	if asked.isReplacedByClaim(st) {
		return s.doubts.Set(id, nil)
	}

	answered := doubt{Site: asked.Site, Original: asked.Original, IsAnswered: true}
	current, err := s.doubts.Get(id)
	if err != nil || current == nil || *current != asked || asked == answered {
		return err
	}
	return s.doubts.Set(id, &answered)
}

// isReplacedByClaim does not count the replication of a new UUID, which says nothing about the copy of the original.
func (d doubt) isReplacedByClaim(st standing) bool {
	return st.claim.IsFenced() || (d.Original == "" && st.isDecidedByClaim())
}

func (s *Service) hasAnsweredDoubt(id string) bool {
	d, _ := s.doubts.Get(id) // a start reports an error
	return d != nil && d.IsAnswered
}

// unclaimedInDoubt returns the guests with a doubt that standings omits.
func (s *Service) unclaimedInDoubt() (list []standing) {
	all, _ := s.doubts.All() // a start reports an error
	for id := range all {
		st, err := s.standingOf(id)
		if err == nil && st.claim.Tenure.Generation == 0 {
			list = append(list, st)
		}
	}
	return list
}

func (st standing) isDecidedByClaim() bool {
	return st.isGated() || st.claim.IsFenced() || st.claim.IsUntold()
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
func (w *worker) askWhoHolds(ctx context.Context, st standing, site string) error {
	st, err := w.withSite(st, site)
	if err != nil {
		return err
	}

	session, err := w.dialInDoubt(ctx, st)
	if err != nil {
		return err
	}
	defer session.Close()
	if session.Theirs().Tenure.Holder != offsite.Acceptor {
		return nil
	}

	whole := st
	whole.id = ""
	listing, _ := w.listWherever(ctx, whole) // a warning says so if the settings stay unknown

	w.reportDuplicate(st.guest, site)
	if _, err := w.hear(site, session); err != nil {
		return err
	}
	_, err = w.enableAsRemembered(w.id, st.guest.Name(), listing) // for the way back
	return err
}

// settleDoubts asks for this node's guests, which may have been started before their site was added again. A stopped guest asks
// when it starts, because the other site can promote it until then.
func (s *Service) settleDoubts(ctx context.Context) {
	all, _ := s.doubts.All() // a start reports an error
	for id, d := range all {
		st, err := s.standingOf(id)
		if err != nil || st.guest == nil || !st.guest.IsOwner() {
			continue
		}

		if st.guest.ShouldRun() || st.guest.IsRunning() || d.isReplacedByClaim(st) {
			_ = s.settleDoubt(ctx, id)
		}
	}

	claimed, _ := s.standings() // Run reports an error
	for _, st := range claimed {
		hasNoSession := st.enabled != nil && st.isOfFormerID()
		if hasNoSession && st.guest != nil && st.guest.IsOwner() && st.guest.ShouldRun() {
			_, _ = s.workerOf(st.id).ask(ctx, st) // the next round asks again
		}
	}
}

// waitingInDoubt returns, by name, why guests of this node do not start.
func (s *Service) waitingInDoubt() map[string]string {
	reasons := map[string]string{}
	all, _ := s.doubts.All() // a start reports an error
	for id := range all {
		if g := s.Guests.Get(id); g != nil && g.IsOwner() && g.ShouldRun() && g.Gate.WaitsForOtherSite() {
			reasons[g.Name()] = g.Name() + " may have a second site, and waits until that site confirms that it does not run there"
		}
	}
	return reasons
}

// overruleDoubt asks first, because an answer outranks the user's belief.
func (s *Service) overruleDoubt(ctx context.Context, id string) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout/2)
	defer cancel()
	err := s.settleDoubt(ctx, id)
	if err == nil {
		return nil
	}

	d, err := s.doubts.Get(id)
	if err != nil || d == nil {
		return err
	}
	d.IsOverruled = true
	return s.doubts.Set(id, d)
}

// checkRecalled precedes a start. It makes sure that the database knows what the files and the other site know.
func (s *Service) checkRecalled(ctx context.Context, id string) error {
	if err := s.recallClaim(id, ""); err != nil {
		return err
	}
	s.saveClaimOf(id)

	d, err := s.doubts.Get(id)
	if err != nil || d == nil || d.IsOverruled {
		return err
	}

	wasSeenRunning := s.Boot.Uptime() < s.clearances.of(id).seenUntil || s.isRunningElsewhere(id)
	if d.IsAnswered && wasSeenRunning {
		return nil
	}
	st, err := s.standingOf(id)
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

package dr

import (
	"cmp"
	"context"

	"vmctl/node/offsite"
)

// IsReplicated implements guest.StartGate.
func (s *Service) IsReplicated(id string) (isReplicated, isKnown bool) {
	st, err := s.standingOf(id)
	if err != nil || !st.claim.WasHeld {
		return false, false
	}
	return st.mayRunElsewhere(), true
}

func (st standing) mayRunElsewhere() bool {
	return st.rpo() > 0 || st.claim.IsFenced() || st.owesNotice()
}

// NoteRestored implements guest.StartGate.
func (s *Service) NoteRestored(id, original string, wasReplicated bool) error {
	st, err := s.standingOf(original)
	if err != nil {
		return err
	}
	before, err := s.doubts.Get(original)
	if err != nil {
		return err
	}

	next := doubt{Site: st.claim.Site}
	if before != nil { // the user's word was about an earlier guest
		next.Site = cmp.Or(next.Site, before.Site)
		next.Original = before.Original
		wasReplicated = wasReplicated || !before.isDormant()
	}
	isForgotten := wasReplicated && st.claim.Tenure.Generation == 0

	switch {
	case id != original:
		next.Original = cmp.Or(next.Original, original)
		if !isForgotten && !st.mayRunElsewhere() {
			next = doubt{Original: next.Original, IsOverruled: true}
		}
	case !isForgotten && !st.isOnlyReceived():
		return nil // its claim decides, if it has one
	}
	return s.doubts.Set(id, &next)
}

// isDormant reports whether a doubt only remembers a guest's original UUID, in case a site that is added later lists that.
func (d doubt) isDormant() bool { return d.Original != "" && d.Site == "" && d.IsOverruled }

// doubtSuccessors marks the guests that a site lists under their original UUID.
func (s *Service) doubtSuccessors(site string, listing offsite.Listing) error {
	all, err := s.doubts.All()
	for id, d := range all {
		_, isListed := listing.Guests[d.Original]
		if d.Original != "" && isListed {
			err = cmp.Or(err, s.doubts.Set(id, &doubt{Site: site, Original: d.Original}))
		}
	}
	return err
}

// askForOriginal fences a guest with a new UUID if the other site holds the guest whose place it has taken.
func (s *Service) askForOriginal(ctx context.Context, st standing, d doubt) error {
	original, err := s.standingOf(d.Original)
	if err == nil {
		original, err = s.withSite(original, d.Site)
	}
	if err != nil {
		return err
	}

	tenure := original.claim.Tenure
	if !original.claim.IsFenced() {
		original.guest = st.guest
		session, err := s.dialInDoubt(ctx, original)
		if err != nil {
			return err
		}
		defer session.Close()

		tenure = session.Theirs().Tenure
		if tenure.Holder != offsite.Acceptor || tenure.Generation < original.claim.Tenure.Generation {
			return nil
		}
	}

	s.claimMu.Lock()
	defer s.claimMu.Unlock()
	st, err = s.standingOf(st.id)
	if err != nil || st.guest == nil {
		return err
	}
	s.reportDuplicate(st.guest, d.Site)
	theirs := offsite.Tenure{Generation: offsite.NextGeneration(st.claim.Tenure.Generation, tenure.Holder), Holder: tenure.Holder}
	return s.storeClaim(st.id, offsite.Claim{Tenure: theirs, Stage: offsite.Released, Site: d.Site, WasHeld: true})
}

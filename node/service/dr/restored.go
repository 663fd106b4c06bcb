package dr

import (
	"context"

	"vmctl/node/offsite"
)

// IsReplicated implements guest.StartGate.
func (s *Service) IsReplicated(id string) (isReplicated, isKnown bool) {
	st, err := s.claims.standingOf(id)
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
	return s.doubts.markRestored(id, original, wasReplicated)
}

// askForOriginal fences a guest with a new UUID if the other site holds the guest whose place it has taken.
func (s *Service) askForOriginal(ctx context.Context, st standing, d doubt) error {
	original, err := s.claims.standingOf(d.Original)
	if err == nil {
		original, err = s.claims.withSite(original, d.Site)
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

	lock := s.claims.lock(st.id)
	defer lock.unlock()
	st, err = s.claims.standingOf(st.id)
	if err != nil || st.guest == nil {
		return err
	}
	s.reportDuplicate(st.guest, d.Site)
	theirs := offsite.Tenure{Generation: offsite.NextGeneration(st.claim.Tenure.Generation, tenure.Holder), Holder: tenure.Holder}
	return lock.store(offsite.Claim{Tenure: theirs, Stage: offsite.Released, Site: d.Site, WasHeld: true})
}

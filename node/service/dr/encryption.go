package dr

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"vmctl/node/api"
	"vmctl/node/offsite"
	"vmctl/node/pool"
	"vmctl/vm/specs"
)

// The holder judges the other site's storage before it sends the first point. That site judges it again before a promotion,
// because its pools and mappings may have changed since.

const alarmUnencrypted = "dr-unencrypted"

// arePointsEncrypted reports whether this site keeps another site's points of a guest on encrypted storage. Those of
// specs.LocalPool are in the state directory.
func (s *Service) arePointsEncrypted(st standing) bool {
	if st.source == nil || cmp.Or(st.source.Pool, specs.LocalPool) == specs.LocalPool {
		return s.Pools.IsStateEncrypted()
	}
	return s.Pools.IsPoolEncrypted(st.source.Pool)
}

// withEncryption adds to a status what this site would keep of another site's guest on encrypted storage.
func (w *worker) withEncryption(mine offsite.Status, st standing) offsite.Status {
	pools := []string{w.Pools.OrDefault("")}
	if st.source != nil {
		pools = slices.AppendSeq([]string{cmp.Or(st.source.Pool, specs.LocalPool)}, maps.Values(st.source.Pools))
	} else if st.enabled != nil {
		pools = slices.AppendSeq(pools, maps.Values(st.enabled.Pools))
	}

	isPlain := func(name string) bool { return !w.Pools.IsPoolEncrypted(name) }
	encryptsPoints := w.service.arePointsEncrypted(st)
	mine.EncryptsDisks = encryptsPoints && !slices.ContainsFunc(pools, isPlain)
	mine.EncryptsFiles = encryptsPoints && w.Pools.IsStateEncrypted()
	mine.EncryptsBootFiles = encryptsPoints && !isPlain(specs.LocalPool)
	mine.HasFormerGuest = st.hasOwnGuest()
	return mine
}

// exposureAt says what of this site's guest would leave encrypted storage at the other site, or returns "".
func exposureAt(ctx context.Context, st standing, theirs offsite.Status) string {
	if st.guest == nil || st.guest.Spec().Protection.AllowUnencrypted {
		return ""
	}

	for _, name := range st.guest.EncryptedDisks(ctx, st.guest.Spec()) {
		staysEncrypted := theirs.EncryptsDisks
		switch name {
		case pool.GuestFiles:
			staysEncrypted = theirs.EncryptsFiles
		case pool.BootFiles:
			staysEncrypted = theirs.EncryptsBootFiles
		}
		if !staysEncrypted {
			return pool.UnencryptedText(st.guest.Name(), name, "site "+st.claim.Site)
		}
	}
	return ""
}

// checkStaysEncrypted refuses to send a guest from encrypted storage to other storage. As with a replica, replication to a
// site that already has the guest's data continues, with an alarm.
func checkStaysEncrypted(ctx context.Context, st standing, theirs offsite.Status) error {
	if theirs.Newest != "" || theirs.HasFormerGuest {
		return nil
	}
	if exposure := exposureAt(ctx, st, theirs); exposure != "" {
		return api.Errorf(api.Unsafe, "%s", exposure)
	}
	return nil
}

// noteExposure keeps the reason for alarmUnencrypted. A site of release 0.5.0 says nothing about its storage.
func (w *worker) noteExposure(ctx context.Context, st standing, session *offsite.Session) {
	exposure := ""
	if session.Protocol().KnowsEncryption() {
		exposure = exposureAt(ctx, st, session.Theirs())
	}
	w.update(func(now *workerState) { now.exposure = exposure })
}

// checkPointsStayEncrypted refuses to start guests on unencrypted storage from points that this site has on encrypted storage.
func (s *Service) checkPointsStayEncrypted(ctx context.Context, verb string, chosen choices, list []candidate) error {
	for _, c := range list {
		if chosen.allowUnencrypted || !s.arePointsEncrypted(c.standing) {
			continue
		}
		if err := s.fit.CheckEncryption(ctx, verb, s.arrivalOf(c, chosen)); err != nil {
			return err
		}
	}
	return nil
}

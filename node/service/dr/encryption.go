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

// The holder judges the other site's storage before it sends the first point, because a promotion must not fail for that reason.

// encryptionFor reports whether this site would keep the disks of another site's guest, and its other files, on encrypted storage.
func (w *worker) encryptionFor(st standing) (ofDisks, ofFiles bool) {
	pools := []string{w.Pools.OrDefault("")}
	inbox := specs.LocalPool
	if st.source != nil {
		inbox = cmp.Or(st.source.Pool, specs.LocalPool)
		pools = slices.AppendSeq([]string{inbox}, maps.Values(st.source.Pools))
	} else if st.enabled != nil {
		pools = slices.AppendSeq(pools, maps.Values(st.enabled.Pools))
	}

	isPlain := func(name string) bool { return !w.Pools.IsPoolEncrypted(name) }
	return !slices.ContainsFunc(pools, isPlain), w.Pools.IsStateEncrypted() && !isPlain(inbox)
}

// checkStaysEncrypted refuses to send a guest from encrypted storage to other storage. As with a replica, replication to a
// site that already has a recovery point continues.
func checkStaysEncrypted(ctx context.Context, st standing, theirs offsite.Status) error {
	spec := st.guest.Spec()
	if spec.Protection.AllowUnencrypted || theirs.Newest != "" || theirs.HasFormerGuest {
		return nil
	}

	for _, name := range st.guest.EncryptedDisks(ctx, spec) {
		staysEncrypted := theirs.EncryptsDisks
		if name == pool.GuestFiles {
			staysEncrypted = theirs.EncryptsFiles
		}
		if !staysEncrypted {
			return api.Errorf(api.Unsafe, "%s", pool.UnencryptedText(spec.Name, name, "site "+st.claim.Site))
		}
	}
	return nil
}

package snapshots

import (
	"context"
	"slices"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// CheckEncryption refuses to write a backup to unencrypted storage of this host if its guest was on encrypted storage then, or is
// now. Call it before the download. Unlike the checks of CheckFit, it cannot be forced.
func (r *Restorer) CheckEncryption(ctx context.Context, verb string, a Arrival) error {
	g := r.Guests.Get(a.VM)
	isAllowed := a.Spec.Protection.AllowUnencrypted
	if g != nil {
		isAllowed = g.Spec().Protection.AllowUnencrypted
	}
	if isAllowed || (a.IsClone && hasPartIn(g)) { // this host already stores the original's disks or replica
		return nil
	}

	now, err := records.DisksEncryptedOn(r.DB, a.VM, func(node string) bool { return g != nil && node == g.OwnerName() })
	if err != nil {
		return err
	}

	for _, name := range slices.Concat(a.Encrypted, now) {
		if r.wouldExpose(ctx, a, g, name) {
			return api.Errorf(api.Unsafe, "%s %s: %s", verb, a.Spec.Name, pool.ExposureText(name, "node "+r.Node)).
				WithHint("Do that on an encrypted host, or accept it with --allow-unencrypted.")
		}
	}
	return nil
}

// hasPartIn reports whether this host already stores a guest, which may be nil.
func hasPartIn(g *guest.Guest) bool {
	if g == nil {
		return false
	}

	now := g.State()
	return (now.IsOwner() || now.LocalState().HasDisks()) && !now.Record().LacksSecrets
}

// wouldExpose reports whether a disk, or pool.GuestFiles, would arrive on unencrypted storage that does not have it yet.
func (r *Restorer) wouldExpose(ctx context.Context, a Arrival, g *guest.Guest, name string) bool {
	if name == pool.GuestFiles {
		return !r.pools.IsStateEncrypted() && !hasPartIn(g)
	}

	hasName := func(d specs.Disk) bool { return d.Name == name }
	disks := a.PlacedSpec().Disks
	at := slices.IndexFunc(disks, hasName)
	if at < 0 {
		return false
	}

	if g != nil && !a.IsClone {
		present := g.Spec().Disks
		if i := slices.IndexFunc(present, hasName); i >= 0 {
			path := g.DiskFile(present[i]).Path
			return !r.pools.IsEncrypted(ctx, path) && disk.IsMissing(path)
		}
	}
	return !r.pools.IsPoolEncrypted(r.fitChecker().poolOf(a, disks[at]))
}

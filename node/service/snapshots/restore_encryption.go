package snapshots

import (
	"context"
	"slices"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// CheckEncryption is FitChecker.CheckEncryption for a restore.
func (r *Restorer) CheckEncryption(ctx context.Context, verb string, a Arrival) error {
	return r.fitChecker().CheckEncryption(ctx, verb, a)
}

// CheckEncryption is FitChecker.CheckEncryption for a clone or an import.
func (c *Cloner) CheckEncryption(ctx context.Context, verb string, a Arrival) error {
	return NewFitChecker(c.Base, c.Guests.Pools(), nil, c.capacity).CheckEncryption(ctx, verb, a)
}

// CheckEncryption refuses to write a copy of a guest to unencrypted storage of this host if the guest was on encrypted storage
// then, or is now. Call it before the download. Unlike Check, it cannot be forced.
func (f *FitChecker) CheckEncryption(ctx context.Context, verb string, a Arrival) error {
	g := f.Guests.Get(a.VM)
	isAllowed := a.Spec.Protection.AllowUnencrypted
	if g != nil {
		isAllowed = g.Spec().Protection.AllowUnencrypted || (isAllowed && a.Replaces != nil)
	}
	if isAllowed {
		return nil
	}

	f.pools.RefreshOnce(ctx)
	now, err := records.DisksEncryptedOn(f.DB, a.VM, func(node string) bool { return g != nil && node == g.OwnerName() })
	why := f.whyExposed(ctx, a, g, slices.Concat(a.Encrypted, now))
	if why == "" {
		return err
	}
	return api.Errorf(api.Unsafe, "%s %s: %s", verb, a.Spec.Name, why).WithHint("Do that on encrypted storage, or accept it with --allow-unencrypted.")
}

// whyExposed returns "" if a guest with these encrypted disks may arrive on this host.
func (f *FitChecker) whyExposed(ctx context.Context, a Arrival, g *guest.Guest, encrypted []string) string {
	for _, name := range encrypted {
		if f.wouldExpose(ctx, a, g, name) {
			return pool.ExposureText(name, "node "+f.Node)
		}
	}

	isInEncryptedPool := func(d specs.Disk) bool { return f.pools.IsPoolEncrypted(f.poolOf(a, d)) }
	if !hasPartIn(g) && !f.pools.IsHostEncrypted() && slices.ContainsFunc(a.PlacedSpec().Disks, isInEncryptedPool) {
		return "it would be on encrypted storage, but " + pool.PlainHostText(f.Node)
	}
	return ""
}

// checkStaysEncrypted refuses to clone a snapshot, or a guest, to unencrypted storage of this host. A consent holds for the clone too.
func (c *Cloner) checkStaysEncrypted(ctx context.Context, snap snapshot.Snapshot, options api.CloneOptions) (snapshot.Snapshot, error) {
	if options.AllowUnencrypted {
		snap.Spec.Protection.AllowUnencrypted = true
		return snap, nil
	}
	return snap, c.CheckEncryption(ctx, "clone", Arrival{Snapshot: snap, IsClone: true})
}

// hasPartIn reports whether this host already stores a guest, which may be nil.
func hasPartIn(g *guest.Guest) bool {
	if g == nil {
		return false
	}

	now := g.State()
	return (now.IsOwner() || now.LocalState().HasDisks()) && !now.Record().LacksSecrets
}

// wouldExpose reports whether a disk, or the guest's other files, would arrive on unencrypted storage that does not have it yet.
func (f *FitChecker) wouldExpose(ctx context.Context, a Arrival, g *guest.Guest, name string) bool {
	if pool.IsFiles(name) {
		return !slices.Contains(f.pools.EncryptedFiles(), name) && !hasPartIn(g)
	}

	hasName := func(d specs.Disk) bool { return d.Name == name }
	disks := a.PlacedSpec().Disks
	at := slices.IndexFunc(disks, hasName)
	if at < 0 {
		return false
	}

	isPoolPlain := !f.pools.IsPoolEncrypted(f.poolOf(a, disks[at]))
	if g != nil && (!a.IsClone || hasPartIn(g)) {
		present := g.Spec().Disks
		if i := slices.IndexFunc(present, hasName); i >= 0 {
			path := g.DiskFile(present[i]).Path
			if a.Replaces != nil || a.IsClone { // the new disk may be in another pool than the present one
				return isPoolPlain && f.pools.IsEncrypted(ctx, path)
			}
			return !f.pools.IsEncrypted(ctx, path) && disk.IsMissing(path)
		}
	}
	return isPoolPlain
}

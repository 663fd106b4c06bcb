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

// CheckEncryption is FitChecker.CheckEncryption for a restore.
func (r *Restorer) CheckEncryption(ctx context.Context, verb string, a Arrival) error {
	return r.fitChecker().CheckEncryption(ctx, verb, a)
}

// CheckEncryption refuses to write a backup or a recovery point to unencrypted storage of this host if its guest was on encrypted
// storage then, or is now. Call it before the download. Unlike Check, it cannot be forced.
func (f *FitChecker) CheckEncryption(ctx context.Context, verb string, a Arrival) error {
	name, err := f.firstExposed(ctx, a)
	if err != nil || name == "" {
		return err
	}
	return api.Errorf(api.Unsafe, "%s %s: %s", verb, a.Spec.Name, pool.ExposureText(name, "node "+f.Node)).
		WithHint("Do that on encrypted storage, or accept it with --allow-unencrypted.")
}

// firstExposed returns the name of a disk, or of the guest's other files, that must not arrive on this host. It returns "" if all may.
func (f *FitChecker) firstExposed(ctx context.Context, a Arrival) (string, error) {
	g := f.Guests.Get(a.VM)
	isAllowed := a.Spec.Protection.AllowUnencrypted
	if g != nil {
		isAllowed = g.Spec().Protection.AllowUnencrypted || (isAllowed && a.Replaces != nil)
	}
	if isAllowed || (a.IsClone && hasPartIn(g)) { // this host already stores the original's disks or replica
		return "", nil
	}

	now, err := records.DisksEncryptedOn(f.DB, a.VM, func(node string) bool { return g != nil && node == g.OwnerName() })
	for _, name := range slices.Concat(a.Encrypted, now) {
		if f.wouldExpose(ctx, a, g, name) {
			return name, nil
		}
	}
	return "", err
}

// checkStaysEncrypted refuses to clone another host's snapshot to unencrypted storage of this one.
func (c *Cloner) checkStaysEncrypted(ctx context.Context, snap storedSnapshot) error {
	if snap.isOn(c.Node) {
		return nil
	}
	if err := c.snapshots.checkStaysEncrypted(snap); err != nil {
		return err
	}

	fit := NewFitChecker(c.Base, c.Guests.Pools(), nil, c.capacity)
	name, err := fit.firstExposed(ctx, Arrival{Snapshot: snap.Snapshot, IsClone: true})
	if err != nil || name == "" {
		return err
	}
	return errUnencryptedSnapshot(snap, c.Guests.Get(snap.VM), name, c.Node)
}

// errUnencryptedSnapshot refuses a copy of a snapshot's disk, or of its other files. g is nil if the guest has been removed.
func errUnencryptedSnapshot(snap storedSnapshot, g *guest.Guest, name, node string) error {
	if g != nil && !g.IsRemoved() {
		return api.Errorf(api.Unsafe, "%s", pool.UnencryptedText(g.Name(), name, "node "+node))
	}
	return api.Errorf(api.Unsafe, "%s", pool.ExposureText(name, "node "+node)).
		WithHint("Clone it on node %s. With --allow-unencrypted in `vmctl vm set`, the clone can then migrate.", snap.nodes[0])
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
	if g != nil && !a.IsClone {
		present := g.Spec().Disks
		if i := slices.IndexFunc(present, hasName); i >= 0 {
			path := g.DiskFile(present[i]).Path
			if a.Replaces != nil { // the former disk is deleted, and the new one may be in another pool
				return isPoolPlain && f.pools.IsEncrypted(ctx, path)
			}
			return !f.pools.IsEncrypted(ctx, path) && disk.IsMissing(path)
		}
	}
	return isPoolPlain
}

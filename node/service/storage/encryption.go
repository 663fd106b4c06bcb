package storage

import (
	"cmp"
	"context"
	"path/filepath"
	"slices"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/pool"
	"vmctl/vm/specs"
)

// EncryptedDisks returns the names of the disks that this node has, as the owner or as a replica, on encrypted storage. They
// may include pool.GuestFiles and pool.BootFiles.
func (s *Service) EncryptedDisks(ctx context.Context, g *guest.Guest) []string {
	if !g.IsOwner() && !g.State().LocalState().HasDisks() {
		return nil
	}
	return g.EncryptedDisks(ctx, g.Spec())
}

// DisksInEncryptedPools is like EncryptedDisks for a spec, whose guest need not exist yet.
func (s *Service) DisksInEncryptedPools(spec specs.Spec) (names []string) {
	for _, d := range spec.LocalDisks() {
		if s.pools.IsPoolEncrypted(s.PoolOfNewDisk(d)) {
			names = append(names, d.Name)
		}
	}
	return append(names, s.pools.EncryptedFiles()...)
}

// WhyUnencryptedOn returns "" if another node has, or would create, its copies of the named disks on encrypted storage, or if the
// guest does not need that.
func (s *Service) WhyUnencryptedOn(node string, spec specs.Spec, disks []string) string {
	placed, hasReplica := s.Peers.Info(node).ReplicaPools[spec.UUID]
	return s.whyUnencryptedOn(node, spec, disks, placed, hasReplica)
}

// WhyNewCopyUnencryptedOn is like WhyUnencryptedOn for disks of which the node has no copy yet.
func (s *Service) WhyNewCopyUnencryptedOn(node string, spec specs.Spec, disks []string) string {
	return s.whyUnencryptedOn(node, spec, disks, nil, false)
}

func (s *Service) whyUnencryptedOn(node string, spec specs.Spec, disks []string, placed map[string]string, hasReplica bool) string {
	if spec.Protection.AllowUnencrypted {
		return ""
	}

	info := s.Peers.Info(node)
	for _, d := range spec.LocalDisks() {
		if !slices.Contains(disks, d.Name) {
			continue
		}

		name := d.PoolForCopy(s.PoolOfNewDisk(d))
		pooled, isElsewhere := placed[d.Name]
		if hasReplica {
			name = cmp.Or(pooled, specs.LocalPool)
		}

		status, _ := info.Pools.FindForReplica(name)
		if !status.IsEncrypted || (isElsewhere && pooled == "") { // a node reports only on its pools
			return pool.UnencryptedText(spec.Name, d.Name, "node "+node)
		}
	}

	if exposed := pool.ExposedFiles(disks, info.EncryptedFiles()); exposed != "" {
		return pool.UnencryptedText(spec.Name, exposed, "node "+node)
	}
	return ""
}

// CheckStaysEncrypted refuses to move a disk or a replica from encrypted storage of this host to other storage. A move in the
// other direction is judged as CheckHostEncrypts judges a new disk.
func (s *Service) CheckStaysEncrypted(ctx context.Context, g *guest.Guest, diskName, from, to string) error {
	if g.Spec().Protection.AllowUnencrypted {
		return nil
	}

	s.pools.RefreshOnce(ctx)
	wasEncrypted, isEncrypted := s.pools.IsEncrypted(ctx, from), s.pools.IsEncrypted(ctx, to)
	switch {
	case wasEncrypted && !isEncrypted:
		return api.Errorf(api.Unsafe, "move a disk of %s: %s", g.Name(), pool.UnencryptedText(g.Name(), diskName, filepath.Dir(to)+" on node "+s.Node))
	case isEncrypted && !wasEncrypted && !s.pools.IsHostEncrypted():
		return s.errPlainHost("move a disk of "+g.Name(), diskName, consentCommand(g.Name()))
	}
	return nil
}

func consentCommand(guestName string) string {
	return "`vmctl vm set " + guestName + " --allow-unencrypted`"
}

func (s *Service) errPlainHost(attempt, diskName, consent string) error {
	return api.Errorf(api.Unsafe, "%s: disk %s would be on encrypted storage, but %s; encrypt them, or accept that with %s",
		attempt, diskName, pool.PlainHostText(s.Node), consent)
}

// CheckHostEncrypts refuses a new disk on encrypted storage if this host would keep copies of it on other storage. old is
// empty for a new guest.
func (s *Service) CheckHostEncrypts(ctx context.Context, verb string, spec, old specs.Spec) error {
	s.pools.RefreshOnce(ctx)
	if spec.Protection.AllowUnencrypted || s.pools.IsHostEncrypted() {
		return nil
	}

	for _, d := range spec.LocalDisks() {
		if slices.ContainsFunc(old.Disks, func(present specs.Disk) bool { return present.Name == d.Name }) {
			continue
		}
		isEncrypted := s.pools.IsPoolEncrypted(s.PoolOfNewDisk(d))
		if d.Path != "" {
			isEncrypted = s.pools.IsEncrypted(ctx, d.Path)
		}
		if !isEncrypted {
			continue
		}

		consent := "--allow-unencrypted"
		if old.Name != "" {
			consent = consentCommand(old.Name)
		}
		return s.errPlainHost(verb+" "+spec.Name, d.Name, consent)
	}
	return nil
}

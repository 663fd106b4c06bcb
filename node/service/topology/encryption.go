package topology

import (
	"cmp"
	"context"
	"slices"

	"vmctl/ha/placement"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/vm/specs"
)

// barredByEncryption returns, by node, why a guest whose disks or replica are on encrypted storage may not get its replica there. Not
// even force overrides that. A new guest is created all the same, and its partner refuses the replica.
func (t *grown) barredByEncryption(r placementRequest, hosts []placement.Host) (map[string]string, error) {
	g := t.Guests.Get(r.spec.UUID)
	if g == nil || g.State().Record().Placement == nil || r.spec.Protection.Level == specs.ProtectNone {
		return nil, nil
	}

	at, owner := *g.State().Record().Placement, cmp.Or(r.owner, t.Node)
	isOfPair := func(node string) bool { return node == at.Owner || node == at.Partner } // a failover may have swapped them
	encrypted, err := records.DisksEncryptedOn(t.DB, g.ID, func(node string) bool {
		return node != owner && (isOfPair(node) || !at.Settled) // an unsettled replica is still on its way from a former partner
	})
	if err != nil {
		return nil, err
	}
	onOwner, err := records.DisksEncryptedOn(t.DB, g.ID, func(node string) bool { return node == owner })
	if err != nil {
		return nil, err
	}

	barred := map[string]string{}
	for _, host := range hosts {
		disks := encrypted
		if _, hasReplica := t.Peers.Info(host.Name).ReplicaPools[g.ID]; !hasReplica {
			disks = slices.Concat(encrypted, onOwner)
		}
		barred[host.Name] = t.storage.WhyUnencryptedOn(host.Name, r.spec, disks)
	}
	return barred, nil
}

// CheckEncryption judges whether a spec's disks stay on encrypted storage, on this node and on the partner. g is nil for a new guest.
// A stored spec has passed the check of its restore or clone.
func (s *Service) CheckEncryption(ctx context.Context, verb string, spec specs.Spec, g *guest.Guest, isStored bool) (warnings []string, _ error) {
	var old specs.Spec
	if g != nil {
		old = g.Spec()
	}
	if !isStored {
		if err := s.storage.CheckHostEncrypts(ctx, verb, spec, old); err != nil {
			return nil, err
		}
	}
	return s.checkReplicaEncryption(ctx, verb, spec, g, isStored)
}

// checkReplicaEncryption judges a spec whose partner would refuse to copy a disk. It refuses a disk that would cost a guest its
// replica, and otherwise warns that the guest gets none.
func (s *Service) checkReplicaEncryption(ctx context.Context, verb string, spec specs.Spec, g *guest.Guest, isStored bool) (warnings []string, _ error) {
	partner := s.Peers.PartnerOf(spec.UUID)
	info, isKnown := s.Peers.KnownInfo(partner)
	if !isKnown || spec.Protection.Level == specs.ProtectNone {
		return nil, nil
	}

	_, hasReplica := info.ReplicaPools[spec.UUID]
	encrypted := s.storage.DisksInEncryptedPools(spec)
	if g != nil {
		encrypted = slices.DeleteFunc(encrypted, func(name string) bool {
			return pool.IsFiles(name) || slices.ContainsFunc(g.Spec().Disks, func(d specs.Disk) bool { return d.Name == name })
		})
	}
	if g != nil && !hasReplica {
		encrypted = append(encrypted, s.storage.EncryptedDisks(ctx, g)...)
	}

	why := s.storage.WhyNewCopyUnencryptedOn(partner, spec, encrypted)
	switch {
	case why == "":
		return nil, nil
	case g != nil && g.HasConfiguredProtection() && hasReplica && !isStored:
		return nil, api.Errorf(api.Unsafe, "%s %s: %s", verb, spec.Name, why)
	}
	return []string{spec.Name + " is not protected, because " + why}, nil
}

// preferEncrypted returns the lists of hosts, after copies in which only those are fit that encrypt what this node does.
func (t *grown) preferEncrypted(r placementRequest, lists ...[]placement.Host) [][]placement.Host {
	encrypted := t.storage.DisksInEncryptedPools(r.spec)
	if len(encrypted) == 0 || cmp.Or(r.owner, t.Node) != t.Node {
		return lists
	}

	var preferred [][]placement.Host
	for _, hosts := range lists {
		hosts = slices.Clone(hosts)
		for i, host := range hosts {
			hosts[i].Unfit = cmp.Or(host.Unfit, t.storage.WhyUnencryptedOn(host.Name, r.spec, encrypted))
		}
		preferred = append(preferred, hosts)
	}
	return append(preferred, lists...)
}

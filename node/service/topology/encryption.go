package topology

import (
	"cmp"
	"slices"

	"vmctl/ha/placement"
	"vmctl/node/records"
	"vmctl/vm/specs"
)

// barredByEncryption returns, by node, why a replica that is on encrypted storage may not move there. Not even force overrides that.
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
	if err != nil || len(encrypted) == 0 {
		return nil, err
	}

	barred := map[string]string{}
	for _, host := range hosts {
		barred[host.Name] = t.storage.WhyUnencryptedOn(host.Name, r.spec, encrypted)
	}
	return barred, nil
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

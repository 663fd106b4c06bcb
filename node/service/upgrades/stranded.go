package upgrades

import (
	"maps"
	"slices"

	"vmctl/node/api"
	"vmctl/node/protocol"
	"vmctl/node/upgrade"
)

// checkStrandsNobody refuses a plan beside a host that is refused, and one whose release would refuse the witness or a second
// site. A plan upgrades neither of those.
func (s *Service) checkStrandsNobody(to string, cluster *api.Cluster) error {
	for _, node := range s.Peers.Names() {
		err := s.Peers.ProtocolOf(node).Check("node " + node)
		if err != nil {
			return api.Errorf(api.Conflict, "%v", err)
		}
	}

	oldest := protocol.Oldest + protocol.Number(upgrade.ReleasesAhead(s.version, to))
	others := s.protocolsOutsideThePlan(cluster)
	for _, peer := range slices.Sorted(maps.Keys(others)) {
		if others[peer].IsBefore(oldest) {
			return api.Errorf(api.Conflict, "%s runs vmctl %s, which the hosts would refuse", peer, others[peer].Release()).
				WithHint("First upgrade it. It may be at most one release behind or ahead of the hosts.")
		}
	}
	return nil
}

// protocolsOutsideThePlan returns the protocols of the witness and the second sites that have answered, by description.
func (s *Service) protocolsOutsideThePlan(cluster *api.Cluster) map[string]protocol.Number {
	others := map[string]protocol.Number{}
	for _, node := range append(s.Peers.Names(), s.Node) {
		info, _ := s.Peers.InfoOf(node)
		for site, speaks := range info.SiteProtocols {
			others["site "+site] = max(others["site "+site], speaks) // a node may not have heard of its upgrade
		}
	}

	if cluster != nil && cluster.Witness != nil {
		others["the witness "+cluster.Witness.Name] = s.Peers.ProtocolOfWitness(cluster.Witness.Name)
	}
	return others
}

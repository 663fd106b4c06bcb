package vm

import (
	"vmctl/vm/network"
	"vmctl/vm/specs"
)

// trafficRules returns the traffic rules for the NIC's tap.
func trafficRules(n specs.NIC) network.NICRules {
	return network.NICRules{MAC: n.MAC, VLAN: n.VLAN, SourceMACFilter: n.Filter, AllowedSourceIPs: n.IP}
}

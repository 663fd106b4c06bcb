package service

import (
	"net/netip"
	"slices"
	"strings"

	"vmctl/vm"
	"vmctl/vm/network"
	"vmctl/vm/qga"
)

// guestAddresses returns the IP addresses at which a guest can be reached, IPv4 first. It prefers
// those reported by the guest agent, and falls back to the cloud-init configuration and this host's
// neighbour table.
func guestAddresses(spec vm.Spec, reported []qga.NIC) (addresses []string) {
	var found []netip.Addr
	for _, nic := range spec.NICs {
		if nic.Type == vm.NICUser {
			continue // not reachable from outside
		}
		for _, agentNIC := range reported {
			if strings.EqualFold(agentNIC.MAC, nic.MAC) {
				found = append(found, agentNIC.Addresses...)
			}
		}
	}
	if len(found) == 0 {
		for _, text := range spec.CloudInit.StaticAddresses() {
			if address, err := netip.ParseAddr(text); err == nil {
				found = append(found, address)
			}
		}
		for _, nic := range spec.NICs {
			found = append(found, network.NeighbourIPs(nic.MAC)...)
		}
	}
	slices.SortStableFunc(found, func(a, b netip.Addr) int { return a.BitLen() - b.BitLen() })
	for _, address := range found {
		if text := address.String(); address.IsGlobalUnicast() && !slices.Contains(addresses, text) {
			addresses = append(addresses, text)
		}
	}
	return addresses
}

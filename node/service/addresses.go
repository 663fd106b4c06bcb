package service

import (
	"net/netip"
	"slices"
	"strings"

	"vmctl/vm"
	"vmctl/vm/network"
	"vmctl/vm/qga"
)

// addressesOf are those at which a guest can be reached: as the agent in it says, else as it was
// told them when it booted, or as this host has met them. IPv4 comes first.
func addressesOf(spec vm.Spec, said []qga.Card) (texts []string) {
	var found []netip.Addr
	for _, nic := range spec.NICs {
		if nic.Type == vm.NICUser {
			continue // nobody outside can use its address
		}
		for _, card := range said {
			if strings.EqualFold(card.MAC, nic.MAC) {
				found = append(found, card.Addresses...)
			}
		}
	}
	if len(found) == 0 {
		for _, text := range spec.CloudInit.Addresses() {
			if address, err := netip.ParseAddr(text); err == nil {
				found = append(found, address)
			}
		}
		for _, nic := range spec.NICs {
			found = append(found, network.Neighbours(nic.MAC)...)
		}
	}
	slices.SortStableFunc(found, func(a, b netip.Addr) int { return a.BitLen() - b.BitLen() })
	for _, address := range found {
		if text := address.String(); address.IsGlobalUnicast() && !slices.Contains(texts, text) {
			texts = append(texts, text)
		}
	}
	return texts
}

package service

import (
	"maps"
	"slices"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/vm/hostdev"
)

// checkIOMMUGroup refuses a guest the card at a location on this node, if another guest has a card of the same IOMMU
// group. Only one of the two guests could run.
func (c *GuestCommands) checkIOMMUGroup(guestName, name, location string, all map[string]records.HostDevice) *api.Error {
	find := HostDeviceService{Commands: c}.find
	card, _ := find(location)
	if guestName == "" || card.Location.Type != hostdev.PCI {
		return nil
	}
	for _, otherName := range slices.Sorted(maps.Keys(all)) {
		if user := c.deviceUser(otherName, ""); user != "" && user != guestName {
			if other, _ := find(all[otherName].On[c.Node]); card.SharesIOMMUGroup(other) {
				return api.Errorf(api.Conflict, "device %s is in one IOMMU group of node %s with device %s, which belongs to guest %s", name, c.Node, otherName, user).
					WithHint("Give both devices to one guest, or move a card to another slot.")
			}
		}
	}
	return nil
}

package service

import (
	"fmt"
	"slices"

	"vmctl/vm"
	"vmctl/vm/hostdev"
)

// rivalsFor returns the other guests that have a device. There are some only if two hosts have assigned the device
// at the same time, or during a partition.
func (c *GuestCommands) rivalsFor(guestUUID, name string) (rivals []vm.Spec) {
	for _, g := range c.Guests.List() {
		if spec := g.Spec(); g.ID != guestUUID && slices.ContainsFunc(spec.Devices, func(d vm.Device) bool { return d.Name == name }) {
			rivals = append(rivals, spec)
		}
	}
	return rivals
}

// LocateGuestDevice is LocateDevice for a guest that is about to use the device. Of several guests that have it, only
// the one with the lowest UUID gets it, so that all hosts choose alike.
func (c *GuestCommands) LocateGuestDevice(guestUUID, name string) (hostdev.Location, error) {
	for _, rival := range c.rivalsFor(guestUUID, name) {
		if rival.UUID < guestUUID {
			return hostdev.Location{}, fmt.Errorf("guest %s has it too, and takes precedence; remove it from one guest with `vmctl vm set NAME --remove-device %s`", rival.Name, name)
		}
	}
	return c.LocateDevice(name)
}

// deviceConflictWarnings warns about each device of a guest that another guest has too.
func (c *GuestCommands) deviceConflictWarnings(spec vm.Spec) (warnings []string) {
	for _, d := range spec.Devices {
		if d.Name == "" {
			continue
		}
		for _, rival := range c.rivalsFor(spec.UUID, d.Name) {
			winner := spec.Name
			if rival.UUID < spec.UUID {
				winner = rival.Name
			}
			warnings = append(warnings, fmt.Sprintf("device %s was given to both %s and %s, and only %s can use it; remove it from one guest with `vmctl vm set NAME --remove-device %[1]s`", d.Name, spec.Name, rival.Name, winner))
		}
	}
	return warnings
}

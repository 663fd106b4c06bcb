package devices

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/vm/hostdev"
	"vmctl/vm/specs"
)

// localLocation returns where this host has the named device.
func (s *Service) localLocation(name string) (hostdev.Location, error) {
	all, err := s.Mappings().All()
	location := all[name].On[s.Node]
	if err != nil || location == "" {
		return hostdev.Location{}, cmp.Or(err, fmt.Errorf("node %s has no mapping for it; see `vmctl device add --help`", s.Node))
	}
	return hostdev.Parse(location)
}

// deviceUser returns the name of the guest that has a device, or "". It ignores the guest exceptUUID.
func (s *Service) deviceUser(name, exceptUUID string) string {
	all := s.capacity.Provisioning.Specs()
	for _, g := range s.Guests.List() {
		all = append(all, g.Spec())
	}
	for _, spec := range all {
		if spec.UUID != exceptUUID && slices.ContainsFunc(spec.Devices, func(d specs.Device) bool { return d.Name == name }) {
			return spec.Name
		}
	}
	return ""
}

// checkDeviceAvailable returns the type of a device, or why the guest cannot have it.
func (s *Service) checkDeviceAvailable(spec specs.Spec, d specs.Device) (hostdev.Type, *api.Error) {
	all, err := s.Mappings().All()
	if err != nil {
		return "", api.AsError(err)
	}
	mapping, mapped := all[d.Name]
	switch user := s.deviceUser(d.Name, spec.UUID); {
	case !mapped:
		return "", api.Errorf(api.NotFound, "no device is named %q", d.Name).WithHint("`vmctl device ls` lists them, and `vmctl device add` maps a new one.")
	case d.Type != "" && d.Type != mapping.Type:
		return "", api.Errorf(api.Usage, "device %s has the type %s, not %s", d.Name, mapping.Type, d.Type)
	case user != "":
		return "", api.Errorf(api.Conflict, "device %s belongs to guest %s", d.Name, user).
			WithHint("Remove it there with `vmctl vm set %s --remove-device %s`.", user, d.Name)
	}
	return mapping.Type, s.checkIOMMUGroup(spec.Name, d.Name, mapping.On[s.Node], all)
}

// Resolve fills in the types of a spec's devices. It fails for a device that old does not have and that
// is unknown or belongs to another guest.
func (s *Service) Resolve(spec, old specs.Spec) (specs.Spec, error) {
	spec.Devices = slices.Clone(spec.Devices)
	for i, d := range spec.Devices {
		if d.Name == "" {
			continue
		}
		var refusal *api.Error
		if had := slices.IndexFunc(old.Devices, func(o specs.Device) bool { return o.Name == d.Name }); had >= 0 {
			spec.Devices[i].Type = old.Devices[had].Type
		} else if spec.Devices[i].Type, refusal = s.checkDeviceAvailable(spec, d); refusal != nil {
			return spec, refusal
		}
	}
	return spec, nil
}

// DropUnavailable leaves a restored guest an empty port for each device that it cannot have here.
func (s *Service) DropUnavailable(spec specs.Spec) (_ specs.Spec, warnings []string) {
	devices := spec.Devices
	spec.Devices = nil
	for _, d := range devices {
		if _, refusal := s.checkDeviceAvailable(spec, d); d.Name != "" && refusal != nil {
			warnings = append(warnings, fmt.Sprintf("%s lacks one of its devices: %s", spec.Name, refusal.Message))
			if d = (specs.Device{Type: d.Type}); d.Type == hostdev.PCI {
				continue
			}
		}
		spec.Devices = append(spec.Devices, d)
	}
	return spec, warnings
}

// rivalsFor returns the other guests that have a device. There are some only if two hosts have assigned the device
// at the same time, or during a partition.
func (s *Service) rivalsFor(guestUUID, name string) (rivals []specs.Spec) {
	for _, g := range s.Guests.List() {
		if spec := g.Spec(); g.ID != guestUUID && slices.ContainsFunc(spec.Devices, func(d specs.Device) bool { return d.Name == name }) {
			rivals = append(rivals, spec)
		}
	}
	return rivals
}

// Locate returns where this host has a device that a guest is about to use. Of several guests that have it, only
// the one with the lowest UUID gets it, so that all hosts choose alike.
func (s *Service) Locate(guestUUID, name string) (hostdev.Location, error) {
	for _, rival := range s.rivalsFor(guestUUID, name) {
		if rival.UUID < guestUUID {
			return hostdev.Location{}, fmt.Errorf("guest %s has it too, and takes precedence; "+
				"remove it from one guest with `vmctl vm set NAME --remove-device %s`", rival.Name, name)
		}
	}
	return s.localLocation(name)
}

// ConflictWarnings warns about each device of a guest that another guest has too.
func (s *Service) ConflictWarnings(spec specs.Spec) (warnings []string) {
	for _, d := range spec.Devices {
		if d.Name == "" {
			continue
		}
		for _, rival := range s.rivalsFor(spec.UUID, d.Name) {
			winner := spec.Name
			if rival.UUID < spec.UUID {
				winner = rival.Name
			}
			warnings = append(warnings, fmt.Sprintf("device %s was given to both %s and %s, and only %s can use it; "+
				"remove it from one guest with `vmctl vm set NAME --remove-device %[1]s`", d.Name, spec.Name, rival.Name, winner))
		}
	}
	return warnings
}

// checkIOMMUGroup refuses a guest the card at a location on this node, if another guest has a card of the same IOMMU
// group. Only one of the two guests could run.
func (s *Service) checkIOMMUGroup(guestName, name, location string, all map[string]records.HostDevice) *api.Error {
	card, _ := s.find(location)
	if guestName == "" || card.Location.Type != hostdev.PCI {
		return nil
	}
	for _, otherName := range slices.Sorted(maps.Keys(all)) {
		if user := s.deviceUser(otherName, ""); user != "" && user != guestName {
			if other, _ := s.find(all[otherName].On[s.Node]); card.SharesIOMMUGroup(other) {
				return api.Errorf(api.Conflict, "device %s is in one IOMMU group of node %s with device %s, which belongs to guest %s",
					name, s.Node, otherName, user).
					WithHint("Give both devices to one guest, or move a card to another slot.")
			}
		}
	}
	return nil
}

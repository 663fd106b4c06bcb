package vm

import (
	"slices"
	"strings"

	"vmctl/vm/host"
)

// QEMU device types that guests use.
const (
	deviceDisk      = "virtio-blk-pci"
	deviceNIC       = "virtio-net-pci"
	deviceSerialBus = "virtio-serial-pci"
	deviceRNG       = "virtio-rng-pci"
	devicePanic     = "pvpanic-pci"
	deviceVGA       = "VGA"
)

var allDevices = []string{deviceDisk, deviceNIC, deviceSerialBus, deviceRNG, devicePanic, deviceVGA}

// isSupported reports whether a list of QEMU's capabilities contains name. An empty list means that
// the capabilities are unknown, and then every name counts as supported.
func isSupported(list []string, name string) bool {
	return len(list) == 0 || slices.Contains(list, name)
}

// capabilities returns what the local QEMU supports, as far as that is known.
func (h Host) capabilities() host.QEMUCapabilities {
	o, _ := h.Capabilities.ProbeIfChanged() // a broken QEMU is reported when it is started
	return o
}

// commonMachineTypes returns the QEMU machine types that both this host and its peer support.
func (h Host) commonMachineTypes() (names []string) {
	for _, name := range h.capabilities().Machines {
		if isSupported(h.PeerCapabilities.Machines, name) {
			names = append(names, name)
		}
	}
	return names
}

// defaultMachineType returns the machine type for a new guest: DefaultMachine if available, else
// the newest type that both hosts support, else the newest local type.
func (h Host) defaultMachineType() string {
	local, common := h.capabilities().Machines, h.commonMachineTypes()
	switch {
	case len(local) == 0 || slices.Contains(common, DefaultMachine):
		return DefaultMachine
	case len(common) > 0:
		return common[0]
	}
	return local[0]
}

// requiredDevices maps each device type that the guest needs to the spec field that requires it.
func (s Spec) requiredDevices() map[string]string {
	wanted := map[string]string{}
	for device, use := range map[string]struct {
		field string
		is    bool
	}{
		deviceDisk: {"disks", len(s.Disks) > 0 || s.CloudInit != nil}, deviceNIC: {"nics", len(s.NICs) > 0}, deviceVGA: {"display", s.VideoMemory() > 0},
		deviceSerialBus: {"guest_agent", isTrueOrUnset(s.GuestAgent)}, deviceRNG: {"rng", isTrueOrUnset(s.RNG)}, devicePanic: {"pvpanic", isTrueOrUnset(s.PVPanic)},
	} {
		if use.is {
			wanted[device] = use.field
		}
	}
	return wanted
}

// DisabledOptionalDevices returns the optional device types (guest agent channel, RNG, pvpanic)
// that the guest does not have.
func (s Spec) DisabledOptionalDevices() (names []string) {
	wanted := s.requiredDevices()
	for _, device := range []string{deviceSerialBus, deviceRNG, devicePanic} {
		if wanted[device] == "" {
			names = append(names, device)
		}
	}
	return names
}

// checkCapabilities adds a problem for each part of the guest's hardware that a QEMU does not
// support. where names the host, as in "on this host".
func (s Spec) checkCapabilities(f *problemList, o host.QEMUCapabilities, where string) {
	if !isSupported(o.Machines, s.Machine) {
		f.add("machine %q: QEMU %s does not have it; it has %s", s.Machine, where, strings.Join(o.Machines, ", "))
	}
	for _, device := range allDevices {
		field, wanted := s.requiredDevices()[device]
		if wanted && !isSupported(o.Devices, device) {
			f.add("%s: QEMU %s has no device %s, so the guest must do without", field, where, device)
		}
	}
	if model, _, _ := strings.Cut(s.CPU, ","); strings.Trim(model, "0123456789") != "" && !isSupported(o.CPUs, model) {
		f.add("cpu %q: QEMU %s does not have it; use auto, a level from x86-64-v1 to x86-64-v4, or a model that `qemu-system-x86_64 -cpu help` lists", model, where)
	}
}

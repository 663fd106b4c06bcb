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

// isSupported reports whether list contains name. An empty list means unknown, which counts as
// supported.
func offered(list []string, name string) bool { return len(list) == 0 || slices.Contains(list, name) }

// capabilities returns what the local QEMU supports, as far as that is known.
func (h Host) offer() host.QEMU {
	o, _ := h.Offers.Now() // a broken QEMU is reported when it is started
	return o
}

// commonMachineTypes returns the machine types that both hosts support.
func (h Host) both() (names []string) {
	for _, name := range h.offer().Machines {
		if offered(h.Peer.Machines, name) {
			names = append(names, name)
		}
	}
	return names
}

// defaultMachineType returns the machine type for a new guest: DefaultMachine if available, else
// the newest type that both hosts support, else the newest local type.
func (h Host) machine() string {
	here, both := h.offer().Machines, h.both()
	switch {
	case len(here) == 0 || slices.Contains(both, DefaultMachine):
		return DefaultMachine
	case len(both) > 0:
		return both[0]
	}
	return here[0]
}

// requiredDevices maps each device type that the guest needs to the spec field that requires it.
func (s Spec) devices() map[string]string {
	wanted := map[string]string{}
	for device, word := range map[string]struct {
		field string
		is    bool
	}{
		deviceDisk: {"disks", len(s.Disks) > 0 || s.CloudInit != nil}, deviceNIC: {"nics", len(s.NICs) > 0}, deviceVGA: {"display", s.VideoMemory() > 0},
		deviceSerialBus: {"guest_agent", on(s.GuestAgent)}, deviceRNG: {"rng", on(s.RNG)}, devicePanic: {"pvpanic", on(s.PVPanic)},
	} {
		if word.is {
			wanted[device] = word.field
		}
	}
	return wanted
}

// DisabledDevices returns the optional device types (guest agent channel, RNG, pvpanic) that the
// guest does not have.
func (s Spec) Without() (names []string) {
	wanted := s.devices()
	for _, device := range []string{deviceSerialBus, deviceRNG, devicePanic} {
		if wanted[device] == "" {
			names = append(names, device)
		}
	}
	return names
}

// checkCapabilities adds a problem for each part of the guest's hardware that a QEMU does not
// support. where names the host, as in "on this host".
func (s Spec) checkOffer(f *findings, o host.QEMU, where string) {
	if !offered(o.Machines, s.Machine) {
		f.add("machine %q: QEMU %s does not have it; it has %s", s.Machine, where, strings.Join(o.Machines, ", "))
	}
	for _, device := range allDevices {
		field, wanted := s.devices()[device]
		if wanted && !offered(o.Devices, device) {
			f.add("%s: QEMU %s has no device %s, so the guest must do without", field, where, device)
		}
	}
	if model, _, _ := strings.Cut(s.CPU, ","); strings.Trim(model, "0123456789") != "" && !offered(o.CPUs, model) {
		f.add("cpu %q: QEMU %s does not have it; use auto, a level from x86-64-v1 to x86-64-v4, or a model that `qemu-system-x86_64 -cpu help` lists", model, where)
	}
}

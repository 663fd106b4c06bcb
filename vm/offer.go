package vm

import (
	"slices"
	"strings"

	"vmctl/vm/host"
)

// The devices of guests.
const (
	deviceDisk      = "virtio-blk-pci"
	deviceNIC       = "virtio-net-pci"
	deviceSerialBus = "virtio-serial-pci"
	deviceRNG       = "virtio-rng-pci"
	devicePanic     = "pvpanic-pci"
	deviceVGA       = "VGA"
)

var allDevices = []string{deviceDisk, deviceNIC, deviceSerialBus, deviceRNG, devicePanic, deviceVGA}

// offered says whether a list has a name, as far as is known.
func offered(list []string, name string) bool { return len(list) == 0 || slices.Contains(list, name) }

// offer is what this host's QEMU has, as far as is known.
func (h Host) offer() host.QEMU {
	o, _ := h.Offers.Now() // what is wrong with QEMU, its start says
	return o
}

// both are the machine types that this host has, and the other one too.
func (h Host) both() (names []string) {
	for _, name := range h.offer().Machines {
		if offered(h.Peer.Machines, name) {
			names = append(names, name)
		}
	}
	return names
}

// machine is the type that a new guest gets: the same everywhere if QEMU has that,
// else the newest that both hosts have.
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

// devices are the types of the guest's devices, and what of the spec asks for each.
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

// Without are the small devices that the guest does not have.
func (s Spec) Without() (names []string) {
	wanted := s.devices()
	for _, device := range []string{deviceSerialBus, deviceRNG, devicePanic} {
		if wanted[device] == "" {
			names = append(names, device)
		}
	}
	return names
}

// checkOffer says what of the guest's hardware a QEMU lacks; whose it is is said in
// the words of "on this host".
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

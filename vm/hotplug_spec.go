package vm

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"

	"vmctl/vm/network"
	"vmctl/vm/specs"
)

// WithNewGuestDefaults applies the defaults that only new guests get: hotplug support and MAC
// anti-spoofing filters. Values set by the user are preserved.
func WithNewGuestDefaults(s specs.Spec) specs.Spec {
	s.Hotplug = cmp.Or(s.Hotplug, new(true))
	s.NICs = slices.Clone(s.NICs)
	for i, n := range s.NICs {
		s.NICs[i] = withDefaultNICFilter(n)
	}
	return s
}

// withDefaultNICFilter enables the MAC anti-spoofing filter on a NIC that is on a bridge or a private
// network and has no filter setting, if the host supports filtering.
func withDefaultNICFilter(n specs.NIC) specs.NIC {
	if n.Bridge+n.Network != "" && n.Filter == "" && network.CanLoadNICFilter() {
		n.Filter = specs.FilterMAC
	}
	return n
}

// InheritNICSettings returns newSpec with unset NIC settings filled in. A NIC that replaces the one
// at the same index in oldSpec inherits its slot, removability and filter. An added NIC gets the
// default filter if the guest has hotplug.
func InheritNICSettings(oldSpec, newSpec specs.Spec) specs.Spec {
	if reflect.DeepEqual(oldSpec.NICs, newSpec.NICs) {
		return newSpec
	}
	newSpec.NICs = slices.Clone(newSpec.NICs)
	for i := range newSpec.NICs {
		switch n := &newSpec.NICs[i]; {
		case n.Bridge+n.Network == "":
		case i < len(oldSpec.NICs) && oldSpec.NICs[i].Type == specs.NICBridge:
			old := oldSpec.NICs[i]
			if n.Filter, n.Removable = cmp.Or(n.Filter, old.Filter), n.Removable || old.Removable && newSpec.HasHotplug(); len(newSpec.NICs) <= len(oldSpec.NICs) {
				n.Slot = cmp.Or(n.Slot, old.Slot)
			}
		case newSpec.HasHotplug():
			*n = withDefaultNICFilter(*n)
		}
	}
	return newSpec
}

// WhyChangeNeedsRestart returns why a running guest cannot be changed from one spec to the other,
// or "" if it can.
func WhyChangeNeedsRestart(oldSpec, newSpec specs.Spec) string {
	const whileStopped = "while it is stopped"
	switch {
	case !reflect.DeepEqual(oldSpec.Vhost, newSpec.Vhost) || oldSpec.Queues != newSpec.Queues:
		return "vhost-net and the number of its queues can change only " + whileStopped
	case oldSpec.Virtio != newSpec.Virtio:
		return "the interface of its virtio devices can change only " + whileStopped
	case !slices.Equal(oldSpec.DeviceHardware(), newSpec.DeviceHardware()):
		return "its serial ports, its PCI cards and the controller for its first USB device can change only " + whileStopped
	case oldSpec.CPUs != newSpec.CPUs && oldSpec.MaxCPUs == 0:
		return "without --max-cpus the number of its CPUs can change only " + whileStopped
	case oldSpec.CPUs > newSpec.CPUs && oldSpec.Accel != specs.AccelKVM:
		return "QEMU crashes when an emulated CPU is unplugged, so the number of CPUs can be reduced only " + whileStopped
	case oldSpec.Memory != newSpec.Memory && oldSpec.MaxMemory == 0:
		return "without --max-memory its memory can change only " + whileStopped
	case !oldSpec.HasHotplug() && (len(oldSpec.Disks) != len(newSpec.Disks) || len(oldSpec.NICs) != len(newSpec.NICs)):
		return "without --hotplug its disks and NICs can change only " + whileStopped
	}
	had, wanted := hotplugDevices(oldSpec, Layout{}, StartOptions{}), hotplugDevices(newSpec, Layout{}, StartOptions{})
	for _, d := range slices.Concat(had, wanted) {
		a, b := findDevice(had, d.id), findDevice(wanted, d.id)
		switch {
		case (a == nil || b == nil) && !d.removable:
			return fmt.Sprintf("%s is not removable (that needs removable=true, and bus virtio or a bridge), and can be added or removed only %s", d.name, whileStopped)
		case a != nil && b != nil && !reflect.DeepEqual([]any{a.args, a.backends, a.nic.Bridge}, []any{b.args, b.backends, b.nic.Bridge}):
			return fmt.Sprintf("%s can change in this way only %s", d.name, whileStopped)
		}
	}
	if len(newSpec.Disks) < len(oldSpec.Disks) {
		newSpec.Boot = oldSpec.Boot
	}
	newSpec.CPUs, newSpec.Memory, newSpec.Disks, newSpec.NICs = oldSpec.CPUs, oldSpec.Memory, oldSpec.Disks, oldSpec.NICs
	if !slices.Equal(Cmdline(oldSpec, Layout{}, Host{}, StartOptions{}), Cmdline(newSpec, Layout{}, Host{}, StartOptions{})) {
		return "this part of its hardware can change only " + whileStopped
	}
	return ""
}

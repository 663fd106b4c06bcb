package vm

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"

	"vmctl/vm/network"
)

// WithNewGuestDefaults applies the defaults that only new guests get: hotplug support and MAC
// anti-spoofing filters. Values set by the user are preserved.
func WithNewGuestDefaults(s Spec) Spec {
	s.Hotplug = cmp.Or(s.Hotplug, new(true))
	s.NICs = slices.Clone(s.NICs)
	for i, n := range s.NICs {
		s.NICs[i] = withDefaultNICFilter(n)
	}
	return s
}

// withDefaultNICFilter enables the MAC anti-spoofing filter on a NIC that is on a bridge or a private
// network and has no filter setting, if the host supports filtering.
func withDefaultNICFilter(n NIC) NIC {
	if n.Bridge+n.Network != "" && n.Filter == "" && network.CanLoadNICFilter() {
		n.Filter = network.FilterMAC
	}
	return n
}

// WithExplicitNICFilters sets Filter to "off" on the unfiltered bridge NICs of a guest with
// hotplug. Without that, a new guest created from the spec would get the default MAC anti-spoofing
// filter.
func WithExplicitNICFilters(s Spec) Spec {
	s.NICs = slices.Clone(s.NICs)
	for i, n := range s.NICs {
		if s.HasHotplug() && n.Type == NICBridge && n.Filter == "" && len(n.IP) == 0 {
			s.NICs[i].Filter = network.FilterOff
		}
	}
	return s
}

// InheritNICSettings returns newSpec with unset NIC settings filled in. A NIC that replaces the one
// at the same index in oldSpec inherits its slot, removability and filter. An added NIC gets the
// default filter if the guest has hotplug.
func InheritNICSettings(oldSpec, newSpec Spec) Spec {
	if reflect.DeepEqual(oldSpec.NICs, newSpec.NICs) {
		return newSpec
	}
	newSpec.NICs = slices.Clone(newSpec.NICs)
	for i := range newSpec.NICs {
		switch n := &newSpec.NICs[i]; {
		case n.Bridge+n.Network == "":
		case i < len(oldSpec.NICs) && oldSpec.NICs[i].Type == NICBridge:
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

// HaveSameKernelAndDisks reports whether two specs have the same kernel, initrd and disks, ignoring
// the disks' bus and removability.
func HaveSameKernelAndDisks(a, b Spec) bool {
	return a.Kernel == b.Kernel && a.Initrd == b.Initrd && slices.EqualFunc(a.Disks, b.Disks, func(a, b Disk) bool {
		if !a.IsFirmwareOrTPM() && !b.IsFirmwareOrTPM() {
			a.Bus, a.Removable = b.Bus, b.Removable
		}
		return a == b
	})
}

// editSlotted removes the i-th element of list, unless i is -1, and appends more. Existing elements
// keep their PCI slots, and new ones without a slot get the lowest free slot.
func editSlotted[T any](list []T, slot func(*T) *int, i int, more ...T) (edited []T) {
	var taken []int
	for at, item := range slices.Concat(list, more) {
		n := slot(&item)
		switch {
		case at == i:
			continue
		case at < len(list):
			*n = cmp.Or(*n, at+1)
		case *n == 0:
			for *n = 1; slices.Contains(taken, *n); {
				*n++
			}
		}
		if taken = append(taken, *n); *n == len(edited)+1 {
			*n = 0
		}
		edited = append(edited, item)
	}
	return edited
}

// EditDisks returns the spec without the disk at removeIndex, unless that is -1, and with the added
// disks appended.
func EditDisks(s Spec, removeIndex int, added ...Disk) Spec {
	if removeIndex >= 0 {
		s.Boot = slices.DeleteFunc(slices.Clone(s.Boot), func(name string) bool { return name == s.Disks[removeIndex].Name })
	}
	s.Disks = editSlotted(s.Disks, func(d *Disk) *int { return &d.Slot }, removeIndex, added...)
	return s
}

// EditNICs returns the spec without the NIC at removeIndex, unless that is -1, and with the added
// NICs appended.
func EditNICs(s Spec, removeIndex int, added ...NIC) Spec {
	if removeIndex >= 0 {
		s.CloudInit = s.CloudInit.WithoutNIC(removeIndex)
	}
	s.NICs = editSlotted(s.NICs, func(n *NIC) *int { return &n.Slot }, removeIndex, added...)
	return s
}

// WhyChangeNeedsRestart returns why a running guest cannot be changed from one spec to the other,
// or "" if it can.
func WhyChangeNeedsRestart(oldSpec, newSpec Spec) string {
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
	case oldSpec.CPUs > newSpec.CPUs && oldSpec.Accel != AccelKVM:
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

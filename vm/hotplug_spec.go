package vm

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"

	"vmctl/vm/network"
)

// WithCreationDefaults applies the defaults that only new guests get: hotplug support and MAC
// anti-spoofing filters. Values set by the user are preserved.
func WithCreationDefaults(s Spec) Spec {
	s.Hotplug = cmp.Or(s.Hotplug, new(true))
	s.NICs = slices.Clone(s.NICs)
	for i, n := range s.NICs {
		s.NICs[i] = WithDefaultFilter(n)
	}
	return s
}

// WithDefaultFilter enables the MAC anti-spoofing filter on a NIC that is on a bridge or a private
// network and has no filter setting, if the host supports filtering.
func WithDefaultFilter(n NIC) NIC {
	if n.Bridge+n.Network != "" && n.Filter == "" && network.CanFilter() {
		n.Filter = network.FilterMAC
	}
	return n
}

// WithExplicitFilters sets Filter to "off" on unfiltered bridge NICs of a guest with hotplug, so
// that a guest created from the returned spec does not get the default filter.
func WithExplicitFilters(s Spec) Spec {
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
func InheritNICSettings(from, to Spec) Spec {
	if reflect.DeepEqual(from.NICs, to.NICs) {
		return to
	}
	to.NICs = slices.Clone(to.NICs)
	for i := range to.NICs {
		switch n := &to.NICs[i]; {
		case n.Bridge+n.Network == "":
		case i < len(from.NICs) && from.NICs[i].Type == NICBridge:
			old := from.NICs[i]
			if n.Filter, n.Removable = cmp.Or(n.Filter, old.Filter), n.Removable || old.Removable && to.HasHotplug(); len(to.NICs) <= len(from.NICs) {
				n.Slot = cmp.Or(n.Slot, old.Slot)
			}
		case to.HasHotplug():
			*n = WithDefaultFilter(*n)
		}
	}
	return to
}

// SameFiles reports whether two specs have the same kernel, initrd and disks, ignoring the disks'
// bus and removability.
func SameFiles(a, b Spec) bool {
	return a.Kernel == b.Kernel && a.Initrd == b.Initrd && slices.EqualFunc(a.Disks, b.Disks, func(a, b Disk) bool {
		if !a.IsInternal() && !b.IsInternal() {
			a.Bus, a.Removable = b.Bus, b.Removable
		}
		return a == b
	})
}

// editSlotted removes the i-th element of list, unless i is -1, and appends more. Existing elements
// keep their slots, and new ones without a slot get the lowest free slot.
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
func EditDisks(s Spec, i int, more ...Disk) Spec {
	if i >= 0 {
		s.Boot = slices.DeleteFunc(slices.Clone(s.Boot), func(name string) bool { return name == s.Disks[i].Name })
	}
	s.Disks = editSlotted(s.Disks, func(d *Disk) *int { return &d.Slot }, i, more...)
	return s
}

// EditNICs returns the spec without the NIC at removeIndex, unless that is -1, and with the added
// NICs appended.
func EditNICs(s Spec, i int, more ...NIC) Spec {
	if i >= 0 {
		s.CloudInit = s.CloudInit.WithoutNIC(i)
	}
	s.NICs = editSlotted(s.NICs, func(n *NIC) *int { return &n.Slot }, i, more...)
	return s
}

// RestartReason returns why a running guest cannot be changed from one spec to the other, or "" if
// it can.
func RestartReason(from, to Spec) string {
	const whileStopped = "while it is stopped"
	switch {
	case from.UsesVhost() && to.Protection.Level == ProtectFT:
		return "vhost-net bypasses the output buffering of ft, so it can get that protection only " + whileStopped
	case !reflect.DeepEqual(from.Vhost, to.Vhost) || from.Queues != to.Queues:
		return "vhost-net and the number of its queues can change only " + whileStopped
	case from.CPUs != to.CPUs && from.MaxCPUs == 0:
		return "without --max-cpus the number of its CPUs can change only " + whileStopped
	case from.CPUs > to.CPUs && from.Accel != AccelKVM:
		return "QEMU crashes when an emulated CPU is unplugged, so the number of CPUs can be reduced only " + whileStopped
	case from.Memory != to.Memory && from.MaxMemory == 0:
		return "without --max-memory its memory can change only " + whileStopped
	case !from.HasHotplug() && (len(from.Disks) != len(to.Disks) || len(from.NICs) != len(to.NICs)):
		return "without --hotplug its disks and NICs can change only " + whileStopped
	}
	had, wanted := hotplugDevices(from, Layout{}, Options{}), hotplugDevices(to, Layout{}, Options{})
	for _, d := range slices.Concat(had, wanted) {
		a, b := findDevice(had, d.id), findDevice(wanted, d.id)
		switch {
		case (a == nil || b == nil) && !d.removable:
			return fmt.Sprintf("%s is not removable (that needs removable=true, and bus virtio or a bridge), and can be added or removed only %s", d.name, whileStopped)
		case a != nil && b != nil && !reflect.DeepEqual([]any{a.args, a.backends, a.nic.Bridge}, []any{b.args, b.backends, b.nic.Bridge}):
			return fmt.Sprintf("%s can change in this way only %s", d.name, whileStopped)
		}
	}
	if len(to.Disks) < len(from.Disks) {
		to.Boot = from.Boot
	}
	to.CPUs, to.Memory, to.Disks, to.NICs = from.CPUs, from.Memory, from.Disks, from.NICs
	if !slices.Equal(Cmdline(from, Layout{}, Host{}, Options{}), Cmdline(to, Layout{}, Host{}, Options{})) {
		return "this part of its hardware can change only " + whileStopped
	}
	return ""
}

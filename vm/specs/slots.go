package specs

import (
	"cmp"
	"fmt"
	"slices"
)

// DiskSlotNumber returns the number that determines a disk's PCI slot and its names in QEMU. Unlike
// the index in Spec.Disks, it does not change when other disks are added or removed.
func (s Spec) DiskSlotNumber(diskIndex int) int {
	return cmp.Or(s.Disks[diskIndex].Slot, diskIndex+1) - 1
}

// NICSlotNumber is like DiskSlotNumber for a NIC.
func (s Spec) NICSlotNumber(nicIndex int) int {
	return cmp.Or(s.NICs[nicIndex].Slot, nicIndex+1) - 1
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

		var remaining []int
		for i := range s.NICs {
			if i != removeIndex {
				remaining = append(remaining, i)
			}
		}
		s.AllowIn, s.AllowOut = RulesForNICs(s.AllowIn, remaining), RulesForNICs(s.AllowOut, remaining)
	}
	s.NICs = editSlotted(s.NICs, func(n *NIC) *int { return &n.Slot }, removeIndex, added...)
	return s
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

func (s Spec) checkSlots(f *Problems, h HostInfo) {
	if s.MaxCPUs != 0 && (s.MaxCPUs < s.CPUs || s.MaxCPUs > maxCPUs) {
		f.AddAt("max_cpus", "max_cpus %d: use %d (the value of cpus) to %d", s.MaxCPUs, s.CPUs, maxCPUs)
	}
	if s.MaxMemory != 0 && s.MaxMemory < s.Memory {
		f.AddAt("memory", "memory %v is more than max_memory, %v: raise that, too, while the guest is stopped", s.Memory, s.MaxMemory)
	} else if s.MaxMemory != 0 && (s.MaxMemory%MiB != 0 || h.Memory > 0 && s.MaxMemory > h.Memory) {
		f.AddAt("max_memory", "max_memory %v: use a multiple of 1M between %v (the value of memory) and this host's memory", s.MaxMemory, s.Memory)
	}
	s.checkAttachments(f)
	var taken []int // the NICs' slots follow those of the disks
	check := func(what string, first, number, limit int, badRemovable bool) {
		if number < 0 || number >= limit || slices.Contains(taken, first+number) {
			f.Add("%s: slot %d: use a free slot from 1 to %d", what, number+1, limit)
		}
		if taken = append(taken, first+number); badRemovable {
			f.Add("%s: removable needs hotplug, and bus virtio or a bridge", what)
		}
	}
	for i, d := range s.Disks[:min(len(s.Disks), MaxDisks)] {
		check(fmt.Sprintf("disk %q", d.Name), 0, s.DiskSlotNumber(i), MaxDisks, d.Removable && (!s.HasHotplug() || cmp.Or(d.Bus, BusVirtio) != BusVirtio))
	}
	for i, n := range s.NICs[:min(len(s.NICs), MaxNICs)] {
		check(fmt.Sprintf("nic %d", i), MaxDisks, s.NICSlotNumber(i), MaxNICs, n.Removable && (!s.HasHotplug() || n.Type != NICBridge))
	}
}

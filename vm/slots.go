package vm

import (
	"fmt"
	"slices"
	"strings"
)

// DiskSlotNumber returns the number that determines a disk's PCI slot and its names in QEMU. Unlike
// the index in Spec.Disks, it does not change when other disks are added or removed.
func (s Spec) DiskSlotNumber(diskIndex int) int {
	return orDefault(s.Disks[diskIndex].Slot, diskIndex+1) - 1
}

// NICSlotNumber is like DiskSlotNumber for a NIC.
func (s Spec) NICSlotNumber(nicIndex int) int {
	return orDefault(s.NICs[nicIndex].Slot, nicIndex+1) - 1
}

// DiskThrottleID returns the device ID by which QEMU throttles a disk, or "" for the UEFI flash and
// the TPM disk.
func (s Spec) DiskThrottleID(diskIndex int) string {
	switch id := fmt.Sprint("vd", s.DiskSlotNumber(diskIndex)); {
	case s.Disks[diskIndex].IsFirmwareOrTPM():
		return ""
	case s.Disks[diskIndex].Bus == BusSATA:
		return id
	default:
		return "/machine/peripheral/" + id + "/virtio-backend"
	}
}

func (s Spec) diskNumbers() (numbers []int) {
	for i := range s.Disks {
		numbers = append(numbers, s.DiskSlotNumber(i))
	}
	return numbers
}

// RAMSize returns the size of the RAM that QEMU gives the machine. If that exceeds Spec.Memory, the
// balloon keeps the guest from using the difference.
func (s Spec) RAMSize() Size { return max(s.Memory, s.MaxMemory) }

// HasHotplug reports whether disks and NICs can be added while the guest runs.
func (s Spec) HasHotplug() bool { return isTrue(s.Hotplug) }

// pciDevice returns the -device value of a PCI device. A removable device sits behind a PCI bridge,
// because the q35 root bus does not support hotplug.
func pciDevice(driver, id string, slot int, removable bool) string {
	if removable {
		return fmt.Sprintf("%s,id=%s,bus=plugs,addr=0x%x", driver, id, slot)
	}
	return rootBusDevice(driver, id, slot)
}

func smpArgument(s Spec) string {
	if s.MaxCPUs == 0 {
		return fmt.Sprintf("cpus=%d,sockets=1,cores=%d,threads=1", s.CPUs, s.CPUs)
	}
	return fmt.Sprintf("cpus=1,maxcpus=%d,sockets=1,cores=%d,threads=1", s.MaxCPUs, s.MaxCPUs)
}

func slotArguments(s Spec) (line []string) {
	if s.HasHotplug() { // add a PCI bridge for hotplug; it reserves I/O and memory ranges, because the firmware assigns none to an empty bridge
		line = append(line, "-device", rootBusDevice("pci-bridge", "plugs", slotHotplugBridge)+",chassis_nr=1,shpc=off,io-reserve=4k,mem-reserve=8M,pref32-reserve=8M")
	}
	if s.HasHotplug() && s.Firmware == FirmwareUEFI { // OVMF ignores a PCI bridge's reserved ranges, so keep a dummy device behind the hotplug bridge
		line = append(line, "-device", pciDevice(deviceSerialBus, "keeper", 1, true)+",max_ports=1"+s.virtioOptions())
	}
	if s.MaxMemory != 0 {
		line = append(line, "-device", rootBusDevice("virtio-balloon-pci", "balloon0", slotBalloon)+s.virtioOptions())
	}
	model, _, _ := strings.Cut(s.CPU, ",")
	for i := 1; i < min(s.CPUs, s.MaxCPUs); i++ {
		line = append(line, "-device", fmt.Sprintf("%s-x86_64-cpu,id=cpu%d,socket-id=0,core-id=%d,thread-id=0", model, i, i))
	}
	return line
}

func (s Spec) checkSlots(f *problemList, h Host) {
	if s.MaxCPUs != 0 && (s.MaxCPUs < s.CPUs || s.MaxCPUs > maxCPUs) {
		f.add("max_cpus %d: use %d (the value of cpus) to %d", s.MaxCPUs, s.CPUs, maxCPUs)
	}
	if s.MaxMemory != 0 && s.MaxMemory < s.Memory {
		f.add("memory %v is more than max_memory, %v: raise that, too, while the guest is stopped", s.Memory, s.MaxMemory)
	} else if s.MaxMemory != 0 && (s.MaxMemory%MiB != 0 || h.Memory > 0 && s.MaxMemory > h.Memory) {
		f.add("max_memory %v: use a multiple of 1M between %v (the value of memory) and this host's memory", s.MaxMemory, s.Memory)
	}
	var taken []int
	check := func(what string, first, number, limit int, badRemovable bool) {
		if number < 0 || number >= limit || slices.Contains(taken, first+number) {
			f.add("%s: slot %d: use a free slot from 1 to %d", what, number+1, limit)
		}
		if taken = append(taken, first+number); badRemovable {
			f.add("%s: removable needs hotplug, and bus virtio or a bridge", what)
		}
	}
	for i, d := range s.Disks[:min(len(s.Disks), maxDisks)] {
		check(fmt.Sprintf("disk %q", d.Name), slotDisk, s.DiskSlotNumber(i), maxDisks, d.Removable && (!s.HasHotplug() || orDefault(d.Bus, BusVirtio) != BusVirtio))
	}
	for i, n := range s.NICs[:min(len(s.NICs), maxNICs)] {
		check(fmt.Sprintf("nic %d", i), slotNIC, s.NICSlotNumber(i), maxNICs, n.Removable && (!s.HasHotplug() || n.Type != NICBridge))
	}
}

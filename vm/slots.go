package vm

import (
	"fmt"
	"strings"

	"vmctl/vm/specs"
)

// DiskThrottleID returns the device ID by which QEMU throttles a disk, or "" for the UEFI flash and
// the TPM disk.
func DiskThrottleID(s specs.Spec, diskIndex int) string {
	switch id := fmt.Sprint("vd", s.DiskSlotNumber(diskIndex)); {
	case s.Disks[diskIndex].IsFirmwareOrTPM():
		return ""
	case s.Disks[diskIndex].Bus == specs.BusSATA:
		return id
	default:
		return "/machine/peripheral/" + id + "/virtio-backend"
	}
}

func diskNumbers(s specs.Spec) (numbers []int) {
	for i := range s.Disks {
		numbers = append(numbers, s.DiskSlotNumber(i))
	}
	return numbers
}

// pciDevice returns the -device value of a PCI device. A removable device sits behind a PCI bridge,
// because the q35 root bus does not support hotplug.
func pciDevice(driver, id string, slot int, removable bool) string {
	if removable {
		return fmt.Sprintf("%s,id=%s,bus=plugs,addr=0x%x", driver, id, slot)
	}
	return rootBusDevice(driver, id, slot)
}

func smpArgument(s specs.Spec) string {
	if s.MaxCPUs == 0 {
		return fmt.Sprintf("cpus=%d,sockets=1,cores=%d,threads=1", s.CPUs, s.CPUs)
	}
	return fmt.Sprintf("cpus=1,maxcpus=%d,sockets=1,cores=%d,threads=1", s.MaxCPUs, s.MaxCPUs)
}

func slotArguments(s specs.Spec) (line []string) {
	if s.HasHotplug() { // add a PCI bridge for hotplug; it reserves I/O and memory ranges, because the firmware assigns none to an empty bridge
		line = append(line, "-device", rootBusDevice("pci-bridge", "plugs", slotHotplugBridge)+",chassis_nr=1,shpc=off,io-reserve=4k,mem-reserve=8M,pref32-reserve=8M")
	}
	if s.HasHotplug() && s.Firmware == specs.FirmwareUEFI { // OVMF ignores a PCI bridge's reserved ranges, so keep a dummy device behind the hotplug bridge
		line = append(line, "-device", pciDevice(specs.DriverVirtioSerial, "keeper", 1, true)+",max_ports=1"+virtioOptions(s))
	}
	if s.MaxMemory != 0 {
		line = append(line, "-device", rootBusDevice("virtio-balloon-pci", "balloon0", slotBalloon)+virtioOptions(s))
	}
	model, _, _ := strings.Cut(s.CPU, ",")
	for i := 1; i < min(s.CPUs, s.MaxCPUs); i++ {
		line = append(line, "-device", fmt.Sprintf("%s-x86_64-cpu,id=cpu%d,socket-id=0,core-id=%d,thread-id=0", model, i, i))
	}
	return line
}

package vm

import (
	"fmt"
	"slices"

	"vmctl/vm/specs"
)

// cdromDrivePrefix starts the ID of the backend of each CD-ROM drive.
const cdromDrivePrefix = "medium"

// bootIndex returns a device's bootindex. Devices named in Spec.Boot come first; the others keep
// the default order of disks, then CD-ROMs. An installer therefore boots only while the disk is
// empty.
func bootIndex(s specs.Spec, name string, position int) int {
	rank := slices.Index(s.Boot, name)
	if rank < 0 {
		rank = len(s.Boot)
	}
	return rank*(specs.MaxDisks+specs.MaxCDROMs) + position + 1
}

// diskDeviceArguments returns the QEMU arguments of the device that uses the i-th disk.
func diskDeviceArguments(s specs.Spec, i int, l Layout) []string {
	d, n, top := s.Disks[i], s.DiskSlotNumber(i), InitialBlockNodes(s.DiskSlotNumber(i)).Top
	rest := fmt.Sprintf("serial=%s,bootindex=%d", escapeOption(d.Name), bootIndex(s, d.Name, i))
	switch d.Bus {
	case specs.BusFirmware:
		// Suspend to RAM (ACPI S3) is disabled, because a suspended guest cannot be checkpointed.
		// With Secure Boot only the firmware may write the flash.
		line := []string{"-machine", "pflash0=" + top, "-global", "ICH9-LPC.disable_s3=1"}
		if s.HasSecureBoot() {
			line = append(line, "-machine", "smm=on", "-global", "driver=cfi.pflash01,property=secure,value=on")
		}
		return line
	case specs.BusTPM: // use tpm-tis without the Physical Presence Interface (PPI); tpm-crb and PPI have RAM that a saved device state omits
		return []string{
			"-chardev", "socket,id=swtpm,path=" + escapeOption(l.TPMSocket()),
			"-tpmdev", "emulator,id=tpm0,chardev=swtpm", "-device", "tpm-tis,tpmdev=tpm0,ppi=off",
		}
	case specs.BusSATA:
		if s.Protection.Level != specs.ProtectNone { // disable TRIM: QEMU before 10.0.10 hangs if it drains the disk during a TRIM, and the mirror job drops discards anyway
			rest += ",discard_granularity=0"
		}
		return []string{"-device", fmt.Sprintf("ide-hd,id=vd%d,bus=ide.%d,drive=%s,%s", n, s.SATAPort(i), top, rest+","+errorPolicy(s, d))}
	}
	// Set num-queues explicitly. QEMU would default to one queue per vCPU, but a device state loads
	// only into a device with the same number of queues.
	return []string{"-device", pciDevice(specs.DriverVirtioBlk, fmt.Sprintf("vd%d", n), slotDisk+n, d.Removable) + ",drive=" + top + fmt.Sprintf(",num-queues=%d,", max(s.Queues, 1)) +
		rest + "," + errorPolicy(s, d) + diskOptions(s)}
}

// boardArguments returns the QEMU arguments of the CD-ROM drives and the tablet.
func boardArguments(s specs.Spec, o StartOptions) (line []string) {
	for i := range s.CDROMs {
		drive := fmt.Sprintf("if=none,id=%s%d,media=cdrom,readonly=on", cdromDrivePrefix, i)
		if i < len(o.CDs) && o.CDs[i] != "" {
			drive += ",format=raw,file=" + escapeOption(o.CDs[i])
		}
		line = append(line, "-drive", drive, "-device", fmt.Sprintf("ide-cd,id=%s,bus=ide.%d,drive=%s%d,bootindex=%d",
			cdromDeviceID(i), specs.SATAPorts-len(s.CDROMs)+i, cdromDrivePrefix, i, bootIndex(s, specs.BootCDROM, len(s.Disks)+i)))
	}
	if s.HasTablet() {
		line = append(line, "-device", rootBusDevice("qemu-xhci", "usb0", slotUSB), "-device", "usb-tablet,id=tablet0,bus=usb0.0,port=1")
	}
	return line
}

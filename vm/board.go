package vm

import (
	"fmt"
	"slices"
)

// Values of Spec.Firmware, Spec.OS, Disk.Bus and NIC.Model.
const (
	FirmwareBIOS = "bios"
	FirmwareUEFI = "uefi"
	OSLinux      = "linux"
	OSWindows    = "windows"
	BusVirtio    = "virtio"
	BusSATA      = "sata"
	BusFirmware  = "firmware" // the disk is the UEFI flash
	BusTPM       = "tpm"      // the disk holds the TPM's persistent state
	ModelVirtio  = "virtio"
	ModelE1000E  = "e1000e"
)

// SATAPorts is the number of SATA ports, which disks and CD-ROM drives share.
const SATAPorts = 6

// bootCD stands for the CD-ROM drives in Spec.Boot.
const bootCD = "cdrom"

// cdromDrivePrefix starts the ID of the backend of each CD-ROM drive.
const cdromDrivePrefix = "medium"

// isTrue returns the value of an optional flag that defaults to false.
func isTrue(b *bool) bool { return b != nil && *b }

// HasTPM reports whether the guest has a TPM.
func (s Spec) HasTPM() bool { return isTrue(s.TPM) }

// TPMDisk returns the hidden disk that stores the state of the guest's TPM, if it has one.
func (s Spec) TPMDisk() (Disk, bool) {
	if i := s.firstDiskOn(BusTPM); i >= 0 {
		return s.Disks[i], true
	}
	return Disk{}, false
}

// IsFirmwareOrTPM reports whether the disk backs the UEFI flash or the TPM, and so is not visible
// to the guest as a disk.
func (d Disk) IsFirmwareOrTPM() bool { return d.Bus == BusFirmware || d.Bus == BusTPM }

// firstDiskOn returns the index of the first disk on bus, or -1 if there is none.
func (s Spec) firstDiskOn(bus string) int {
	return slices.IndexFunc(s.Disks, func(d Disk) bool { return d.Bus == bus })
}

// boardDefaults adds the firmware and TPM disks, and gives a Windows guest the hardware that its
// installer needs. For other guests it clears the fields that have their default value, so that a
// peer running vmctl 0.1.0 understands the spec.
func (s Spec) boardDefaults(h Host) Spec {
	windows := s.OS == OSWindows
	normalize := func(value *string, usual, forWindows string) {
		if windows {
			*value = orDefault(*value, forWindows)
		} else if *value == usual {
			*value = ""
		}
	}
	if isTrue(s.SecureBoot) {
		s.Firmware = orDefault(s.Firmware, FirmwareUEFI)
	}
	normalize(&s.OS, OSLinux, OSWindows)
	normalize(&s.Firmware, FirmwareBIOS, FirmwareUEFI)
	s.Disks, s.NICs, s.CDROMs = slices.Clone(s.Disks), slices.Clone(s.NICs), assignISOCopyNames(s.CDROMs)
	for i := range s.Disks {
		normalize(&s.Disks[i].Bus, BusVirtio, BusSATA)
	}
	for i := range s.NICs {
		normalize(&s.NICs[i].Model, ModelVirtio, ModelE1000E)
	}
	for value, forWindows := range map[**bool]bool{&s.SecureBoot: s.Firmware == FirmwareUEFI, &s.TPM: s.Firmware == FirmwareUEFI, &s.Tablet: true} {
		if windows {
			*value = orDefault(*value, &forWindows)
		} else if !isTrue(*value) {
			*value = nil
		}
	}
	if windows {
		s.CPUs, s.Memory = orDefault(s.CPUs, min(2, orDefault(h.CPUs, 2))), orDefault(s.Memory, 4*GiB)
	}
	if windows || len(s.CDROMs) > 0 { // installers need a display
		s.Display = orDefault(s.Display, DisplayVNC)
	}
	if s.Firmware == FirmwareUEFI && s.firstDiskOn(BusFirmware) < 0 {
		s.Disks = append(s.Disks, Disk{Name: BusFirmware, Bus: BusFirmware})
	}
	if s.HasTPM() && s.firstDiskOn(BusTPM) < 0 {
		s.Disks = append(s.Disks, Disk{Name: BusTPM, Bus: BusTPM, Size: tpmDiskSize})
	}
	return s
}

func (s Spec) checkBoard(f *problemList) {
	oneOf := func(field, value, first, second string) {
		if value != "" && value != first && value != second {
			f.add("%s %q: use %s or %s", field, value, first, second)
		}
	}
	oneOf("firmware", s.Firmware, FirmwareBIOS, FirmwareUEFI)
	oneOf("os", s.OS, OSLinux, OSWindows)
	if isTrue(s.SecureBoot) && s.Firmware != FirmwareUEFI {
		f.add("secure_boot needs firmware uefi")
	}
	if s.Firmware == FirmwareUEFI && s.Memory < 128*MiB {
		f.add("memory %v: firmware uefi needs 128M at least", s.Memory)
	}
	for i, n := range s.NICs {
		oneOf(fmt.Sprintf("nic %d: model", i), n.Model, ModelVirtio, ModelE1000E)
	}
	var boots []string
	for i, d := range s.Disks {
		switch wanted := map[string]bool{BusFirmware: s.Firmware == FirmwareUEFI, BusTPM: s.HasTPM()}; {
		case !d.IsFirmwareOrTPM():
			oneOf(fmt.Sprintf("disk %q: bus", d.Name), d.Bus, BusVirtio, BusSATA)
			boots = append(boots, d.Name)
		case !wanted[d.Bus] || s.firstDiskOn(d.Bus) != i:
			f.add("disk %q: it is for a %s that the guest would not have; firmware and tpm are chosen when a guest is created", d.Name, d.Bus)
		}
	}
	if n := s.sataPort(len(s.Disks)) + len(s.CDROMs); n > SATAPorts || len(s.CDROMs) > MaxCDROMs {
		f.add("%d SATA disks and cdroms: at most %d, and %d of them cdroms; put disks on bus virtio", n, SATAPorts, MaxCDROMs)
	}
	for _, d := range s.CDROMs {
		checkPath(f, "cdrom", d.Image)
		boots = append(boots, bootCD)
	}
	for i, name := range s.Boot {
		if !slices.Contains(boots, name) || slices.Index(s.Boot, name) != i {
			f.add("boot %q: use each of %q once at most", name, slices.Compact(slices.Clone(boots)))
		}
	}
}

// sataPort returns the SATA port of the disk with the given index.
func (s Spec) sataPort(disk int) (n int) {
	for _, d := range s.Disks[:disk] {
		if d.Bus == BusSATA {
			n++
		}
	}
	return n
}

// bootIndex returns a device's bootindex. Devices named in Spec.Boot come first; the others keep
// the default order of disks, then CD-ROMs. An installer therefore boots only while the disk is
// empty.
func (s Spec) bootIndex(name string, position int) int {
	rank := slices.Index(s.Boot, name)
	if rank < 0 {
		rank = len(s.Boot)
	}
	return rank*(maxDisks+MaxCDROMs) + position + 1
}

// diskDeviceArguments returns the QEMU arguments of the device that uses the i-th disk.
func (s Spec) diskDeviceArguments(i int, l Layout) []string {
	d, n, top := s.Disks[i], s.DiskSlotNumber(i), InitialBlockNodes(s.DiskSlotNumber(i)).Top
	rest := fmt.Sprintf("serial=%s,bootindex=%d", escapeOption(d.Name), s.bootIndex(d.Name, i))
	switch d.Bus {
	case BusFirmware:
		// Suspend to RAM (ACPI S3) is disabled, because a suspended guest cannot be checkpointed.
		// With Secure Boot only the firmware may write the flash.
		line := []string{"-machine", "pflash0=" + top, "-global", "ICH9-LPC.disable_s3=1"}
		if isTrue(s.SecureBoot) {
			line = append(line, "-machine", "smm=on", "-global", "driver=cfi.pflash01,property=secure,value=on")
		}
		return line
	case BusTPM: // use tpm-tis without the Physical Presence Interface (PPI); tpm-crb and PPI have RAM that a saved device state omits
		return []string{
			"-chardev", "socket,id=swtpm,path=" + escapeOption(l.TPMSocket()),
			"-tpmdev", "emulator,id=tpm0,chardev=swtpm", "-device", "tpm-tis,tpmdev=tpm0,ppi=off",
		}
	case BusSATA:
		if s.Protection.Level != ProtectNone { // disable TRIM: QEMU before 10.0.10 hangs if it drains the disk during a TRIM, and the mirror job drops discards anyway
			rest += ",discard_granularity=0"
		}
		return []string{"-device", fmt.Sprintf("ide-hd,id=vd%d,bus=ide.%d,drive=%s,%s", n, s.sataPort(i), top, rest+","+errorPolicy(s, d))}
	}
	// Set num-queues explicitly. QEMU would default to one queue per vCPU, but a device state loads
	// only into a device with the same number of queues.
	return []string{"-device", pciDevice(deviceDisk, fmt.Sprintf("vd%d", n), slotDisk+n, d.Removable) + ",drive=" + top + fmt.Sprintf(",num-queues=%d,", max(s.Queues, 1)) +
		rest + "," + errorPolicy(s, d) + s.diskOptions()}
}

// boardArguments returns the QEMU arguments of the CD-ROM drives and the tablet.
func boardArguments(s Spec, o StartOptions) (line []string) {
	for i := range s.CDROMs {
		drive := fmt.Sprintf("if=none,id=%s%d,media=cdrom,readonly=on", cdromDrivePrefix, i)
		if i < len(o.CDs) && o.CDs[i] != "" {
			drive += ",format=raw,file=" + escapeOption(o.CDs[i])
		}
		line = append(line, "-drive", drive, "-device", fmt.Sprintf("ide-cd,id=%s,bus=ide.%d,drive=%s%d,bootindex=%d",
			cdromDeviceID(i), SATAPorts-len(s.CDROMs)+i, cdromDrivePrefix, i, s.bootIndex(bootCD, len(s.Disks)+i)))
	}
	if isTrue(s.Tablet) {
		line = append(line, "-device", rootBusDevice("qemu-xhci", "usb0", slotUSB), "-device", "usb-tablet,id=tablet0,bus=usb0.0,port=1")
	}
	return line
}

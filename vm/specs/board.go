package specs

import (
	"fmt"
	"slices"
	"strings"
	"unicode"
)

// Values of Spec.Accel.
const (
	AccelAuto = "auto"
	AccelKVM  = "kvm"
	AccelTCG  = "tcg"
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

// Values of Spec.Display.
const (
	DisplayNone = "none"
	// DisplayVNC is QEMU's standard VGA, served by VNC on a unix socket. No TCP port is opened.
	DisplayVNC = "vnc"
)

// Values of Spec.Virtio.
const (
	// VirtioModern devices offer virtio 1 and the legacy interface. A stored spec leaves the field empty instead.
	VirtioModern = "modern"
	// VirtioLegacy devices offer only the legacy interface. QEMU saves 1,024 queues for each modern device, which
	// takes more than a millisecond of every pause, but only the existing queues for a legacy device.
	VirtioLegacy = "legacy"
)

// SATAPorts is the number of SATA ports, which disks and CD-ROM drives share.
const SATAPorts = 6

// BootCDROM stands for the CD-ROM drives in Spec.Boot.
const BootCDROM = "cdrom"

// Device limits. The fixed PCI addresses determine MaxDisks and MaxNICs.
const (
	MaxDisks = 12
	MaxNICs  = 8
	maxCPUs  = 255
)

// isTrue returns the value of an optional flag that defaults to false.
func isTrue(b *bool) bool { return b != nil && *b }

// isTrueOrUnset returns the value of an optional flag that defaults to true.
func isTrueOrUnset(b *bool) bool { return b == nil || *b }

// HasTPM reports whether the guest has a TPM.
func (s Spec) HasTPM() bool { return isTrue(s.TPM) }

// HasSecureBoot reports whether the guest's firmware enforces Secure Boot.
func (s Spec) HasSecureBoot() bool { return isTrue(s.SecureBoot) }

// HasTablet reports whether the guest has a USB tablet.
func (s Spec) HasTablet() bool { return isTrue(s.Tablet) }

// HasGuestAgent reports whether the guest has a channel for the QEMU guest agent.
func (s Spec) HasGuestAgent() bool { return isTrueOrUnset(s.GuestAgent) }

// HasRNG reports whether the guest has a virtio RNG.
func (s Spec) HasRNG() bool { return isTrueOrUnset(s.RNG) }

// HasPVPanic reports whether the guest has a device through which it reports a kernel panic.
func (s Spec) HasPVPanic() bool { return isTrueOrUnset(s.PVPanic) }

// HasHotplug reports whether disks and NICs can be added while the guest runs.
func (s Spec) HasHotplug() bool { return isTrue(s.Hotplug) }

func (s Spec) checkMachine(f *Problems, h HostInfo) {
	if s.CPUs < 1 || s.CPUs > maxCPUs {
		f.AddAt("cpus", "cpus %d: use 1 to %d", s.CPUs, maxCPUs)
	} else if h.CPUs > 0 && s.CPUs > h.CPUs {
		f.AddAt("cpus", "cpus %d: this host has %d", s.CPUs, h.CPUs)
	}
	switch {
	case s.Memory < 16*MiB:
		f.AddAt("memory", "memory %v is less than 16M; give a unit, such as 512M or 2G", s.Memory)
	case s.Memory%MiB != 0:
		f.AddAt("memory", "memory %v is not a multiple of 1M", s.Memory)
	case h.Memory > 0 && s.Memory > h.Memory:
		f.AddAt("memory", "memory %v: this host has %v", s.Memory, h.Memory/MiB*MiB)
	}
	// Require a versioned q35 machine type. vmctl's fixed PCI addresses assume q35, and an
	// unversioned name would select different hardware in each QEMU version.
	if !MachineTypePattern.MatchString(s.Machine) {
		f.Add("machine %q: use a versioned q35 such as %s", s.Machine, h.defaultMachineType())
	} else {
		*f = append(*f, s.UnsupportedHardware(h.Capabilities, "on this host")...)
		if s.Protection.Level != ProtectNone {
			*f = append(*f, s.UnsupportedHardware(h.PartnerCapabilities, "on the guest's partner")...)
		}
	}
	switch s.Accel {
	case AccelTCG:
	case AccelKVM:
		if h.accel() != AccelKVM {
			f.Add("accel kvm: KVM does not work on this host, use auto or tcg")
		}
	default:
		f.Add("accel %q: use auto, kvm or tcg", s.Accel)
	}
	if s.CPU != "" && strings.Trim(s.CPU, "0123456789") == "" {
		f.Add("cpu %q is the model; the number of CPUs is cpus", s.CPU)
	} else if len(s.CPU) > maxCPUModelLength || !cpuPattern.MatchString(s.CPU) {
		f.Add("cpu %q is neither a level such as x86-64-v3 nor a CPU model of QEMU such as Haswell", s.CPU)
	}
	if model, _, _ := strings.Cut(s.CPU, ","); model == "host" {
		if s.Accel != AccelKVM {
			f.Add("cpu host needs accel kvm")
		}
		if s.Protection.ResumesOnFailover() {
			f.Add("cpu host cannot be resumed on another host; use a CPU model that the guest's partner supports too")
		}
	}
	if s.Display != DisplayNone && s.Display != DisplayVNC {
		f.AddAt("display", "display %q: use none or vnc", s.Display)
	}
}

func (s Spec) checkBoot(f *Problems) {
	if s.Kernel == "" && (s.Initrd != "" || s.Append != "") {
		f.AddAt("kernel", "initrd and append need a kernel")
	}
	checkPath(f, "kernel", "kernel", s.Kernel)
	checkPath(f, "initrd", "initrd", s.Initrd)
	if len(s.Append) > 2047 || strings.ContainsFunc(s.Append, unicode.IsControl) {
		f.AddAt("append", "append: at most 2047 bytes on one line")
	}
}

func (s Spec) checkBoard(f *Problems) {
	oneOf := func(field, value, first, second string) {
		if value != "" && value != first && value != second {
			f.Add("%s %q: use %s or %s", field, value, first, second)
		}
	}
	oneOf("firmware", s.Firmware, FirmwareBIOS, FirmwareUEFI)
	oneOf("os", s.OS, OSLinux, OSWindows)
	if s.HasSecureBoot() && s.Firmware != FirmwareUEFI {
		f.Add("secure_boot needs firmware uefi")
	}
	if s.Firmware == FirmwareUEFI && s.Memory < 128*MiB {
		f.AddAt("memory", "memory %v: firmware uefi needs 128M at least", s.Memory)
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
			f.Add("disk %q: it is for a %s that the guest would not have; leave that disk out", d.Name, d.Bus)
		}
	}
	if n := s.SATAPort(len(s.Disks)) + len(s.CDROMs); n > SATAPorts || len(s.CDROMs) > MaxCDROMs {
		f.Add("%d SATA disks and cdroms: at most %d, and %d of them cdroms; put disks on bus virtio", n, SATAPorts, MaxCDROMs)
	}
	for _, d := range s.CDROMs {
		checkPath(f, "cdroms.image", "cdrom", d.Image)
		boots = append(boots, BootCDROM)
	}
	for i, name := range s.Boot {
		if !slices.Contains(boots, name) || slices.Index(s.Boot, name) != i {
			f.AddAt("boot", "boot %q: use each of %q once at most", name, slices.Compact(slices.Clone(boots)))
		}
	}
}

func (s Spec) checkVirtio(f *Problems) {
	if s.Virtio != "" && s.Virtio != VirtioLegacy {
		f.Add("virtio %q: use %s or %s", s.Virtio, VirtioModern, VirtioLegacy)
	}
}

package specs

import (
	"cmp"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// Host is the host on which a guest is created or changed. vm.Host implements it, so that this
// package needs no I/O of its own.
type Host interface {
	Info() HostInfo
	// FileStamp returns a text that changes with the content of a file, or "" if there is no such file.
	FileStamp(path string) string
}

// HostInfo is what defaults and checks know about a host and the other hosts of its cluster.
type HostInfo struct {
	// Accel is the accelerator that is known to work here: kvm or tcg. Empty means tcg.
	Accel string
	// CPUs and Memory limit the size of a single guest. Zero means unknown.
	CPUs         int
	Memory       Size
	Capabilities QEMUCapabilities
	// HasPartner is set if another host would hold the guest's replica, even if its capabilities are unknown.
	HasPartner          bool
	PartnerCapabilities QEMUCapabilities
	// OtherCapabilities holds those of the remaining hosts, which a default CPU model must suit too.
	OtherCapabilities []QEMUCapabilities
}

// QEMU's names of the device types that guests use.
const (
	DriverVirtioBlk    = "virtio-blk-pci"
	DriverVirtioNet    = "virtio-net-pci"
	DriverVirtioSerial = "virtio-serial-pci"
	DriverVirtioRNG    = "virtio-rng-pci"
	DriverPVPanic      = "pvpanic-pci"
	DriverVGA          = "VGA"
)

// ProbedDrivers lists the device types that QEMUCapabilities.Devices can contain.
var ProbedDrivers = []string{DriverVirtioBlk, DriverVirtioNet, DriverVirtioSerial, DriverVirtioRNG, DriverPVPanic, DriverVGA}

// isSupported reports whether a list of QEMU's capabilities contains name. An empty list means that
// the capabilities are unknown, and then every name counts as supported.
func isSupported(list []string, name string) bool {
	return len(list) == 0 || slices.Contains(list, name)
}

func (h HostInfo) accel() string { return cmp.Or(h.Accel, AccelTCG) }

// commonMachineTypes returns the QEMU machine types that both this host and the partner support.
func (h HostInfo) commonMachineTypes() (names []string) {
	for _, name := range h.Capabilities.Machines {
		if isSupported(h.PartnerCapabilities.Machines, name) {
			names = append(names, name)
		}
	}
	return names
}

// defaultMachineType returns the machine type for a new guest: DefaultMachine if available, else
// the newest type that this host and the partner support, else the newest local type.
func (h HostInfo) defaultMachineType() string {
	local, common := h.Capabilities.Machines, h.commonMachineTypes()
	switch {
	case len(local) == 0 || slices.Contains(common, DefaultMachine):
		return DefaultMachine
	case len(common) > 0:
		return common[0]
	}
	return local[0]
}

// requiredDevices maps each device type that the guest needs to the spec field that requires it.
func (s Spec) requiredDevices() map[string]string {
	wanted := map[string]string{}
	for device, use := range map[string]struct {
		field string
		is    bool
	}{
		DriverVirtioBlk:    {"disks", len(s.Disks) > 0 || s.CloudInit != nil},
		DriverVirtioNet:    {"nics", len(s.NICs) > 0},
		DriverVGA:          {"display", s.VideoMemory() > 0},
		DriverVirtioSerial: {"guest_agent", s.HasGuestAgent()},
		DriverVirtioRNG:    {"rng", s.HasRNG()},
		DriverPVPanic:      {"pvpanic", s.HasPVPanic()},
	} {
		if use.is {
			wanted[device] = use.field
		}
	}
	return wanted
}

// DisabledOptionalDevices returns the optional device types (guest agent channel, RNG, pvpanic)
// that the guest does not have.
func (s Spec) DisabledOptionalDevices() (names []string) {
	wanted := s.requiredDevices()
	for _, device := range []string{DriverVirtioSerial, DriverVirtioRNG, DriverPVPanic} {
		if wanted[device] == "" {
			names = append(names, device)
		}
	}
	return names
}

// UnsupportedHardware returns a problem for each part of the guest's hardware that a QEMU does not
// support. where names the host, as in "on this host".
func (s Spec) UnsupportedHardware(o QEMUCapabilities, where string) (f Problems) {
	if !isSupported(o.Machines, s.Machine) {
		f.Add("machine %q: QEMU %s does not have it; it has %s", s.Machine, where, strings.Join(o.Machines, ", "))
	}
	for _, device := range ProbedDrivers {
		field, wanted := s.requiredDevices()[device]
		if wanted && !isSupported(o.Devices, device) {
			f.Add("%s: QEMU %s has no device %s, so the guest must do without", field, where, device)
		}
	}
	if model, _, _ := strings.Cut(s.CPU, ","); strings.Trim(model, "0123456789") != "" && !isSupported(o.CPUs, model) {
		f.Add("cpu %q: QEMU %s does not have it; "+
			"use auto, a level from x86-64-v1 to x86-64-v4, or a model that `qemu-system-x86_64 -cpu help` lists", model, where)
	}
	return f
}

// QEMUCapabilities describes what an installed QEMU supports. Distributions build QEMU with
// different machine types and devices. An empty list means unknown.
type QEMUCapabilities struct {
	// Machines lists the versioned q35 types, newest first, with deprecated types at the end.
	Machines []string `msgpack:"machines,omitempty"`
	// DeprecatedMachines lists those of Machines that a later QEMU will drop.
	DeprecatedMachines []string `msgpack:"deprecated_machines,omitempty"`
	// SafeSATATrim is set if QEMU can pause a guest in the middle of a TRIM on a SATA disk.
	SafeSATATrim bool `msgpack:"safe_sata_trim,omitempty"`
	// LacksFlushFilter is set if QEMU is known to lack the drivers that flush a disk after each write, as on RHEL.
	LacksFlushFilter bool `msgpack:"-"`
	// ForcesTPMPPI is set if a TPM cannot do without its Physical Presence Interface, as from QEMU 11.1.
	ForcesTPMPPI bool `msgpack:"-"`
	// Devices lists the supported devices among ProbedDrivers.
	Devices []string `msgpack:"devices,omitempty"`
	CPUs    []string `msgpack:"-"` // CPU model names
	// KVM and TCG are the CPU features of each accelerator.
	KVM CPUSupport `msgpack:"kvm,omitempty"`
	TCG CPUSupport `msgpack:"tcg,omitempty"`
	// Vhost is set if the kernel has vhost-net.
	Vhost bool `msgpack:"vhost,omitempty"`
}

// CPUSupportFor returns the CPU features of an accelerator.
func (c QEMUCapabilities) CPUSupportFor(accel string) CPUSupport {
	if accel == "kvm" {
		return c.KVM
	}
	return c.TCG
}

// MachineTypePattern matches the machine types that a guest may use: versioned q35 types.
var MachineTypePattern = regexp.MustCompile(`^pc-q35-[a-z]*[0-9]+(\.[0-9]+)+$`)

// IsMachineTypeAtLeast reports whether a machine type has at least the version minQEMUVersion or,
// if it is a RHEL machine type, minRHELVersion.
func IsMachineTypeAtLeast(machineType, minQEMUVersion, minRHELVersion string) bool {
	if strings.HasPrefix(machineType, "pc-q35-rhel") {
		return CompareMachineTypes(machineType, "pc-q35-rhel"+minRHELVersion) <= 0
	}
	return CompareMachineTypes(machineType, "pc-q35-"+minQEMUVersion) <= 0
}

var digitsPattern = regexp.MustCompile(`[0-9]+`)

// CompareMachineTypes compares machine types by version number, newest first.
func CompareMachineTypes(a, b string) int {
	version := func(name string) (v []int) {
		for _, number := range digitsPattern.FindAllString(strings.TrimPrefix(name, "pc-q35-"), -1) {
			n, _ := strconv.Atoi(number)
			v = append(v, n)
		}
		return v
	}
	return cmp.Or(slices.Compare(version(b), version(a)), strings.Compare(a, b))
}

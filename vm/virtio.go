package vm

import "vmctl/vm/specs"

// virtioOptions returns the options that every virtio device gets. QEMU 10 refuses them as -global.
func virtioOptions(s specs.Spec) string {
	if s.Virtio == specs.VirtioLegacy {
		return ",disable-modern=on"
	}
	return ""
}

// queueOptions returns the options of a disk, or of a NIC without vhost-net. Each pause removes and recreates an
// ioeventfd for each queue, which costs a guest with frequent checkpoints more than it saves.
func queueOptions(s specs.Spec) string {
	if s.Virtio == specs.VirtioLegacy {
		return ",ioeventfd=off" + virtioOptions(s)
	}
	return ""
}

// diskOptions returns the options of a disk from which the guest may boot. Stable QEMU releases since the fix of
// CVE-2026-50626 give each queue 1,024 entries. A legacy driver has to accept that size, and SeaBIOS cannot. Any
// host may get that fix at any time, so the choice does not depend on today's QEMU.
func diskOptions(s specs.Spec) string {
	if s.Virtio == specs.VirtioLegacy && s.Firmware != specs.FirmwareUEFI && s.Kernel == "" {
		return ",ioeventfd=off"
	}
	return queueOptions(s)
}

// serialBusOptions returns the options of the guest agent's virtio-serial bus. With ioeventfd, each pause
// would remove and recreate one for each of its 64 queues. Neither the guest nor its state shows that option.
func serialBusOptions(s specs.Spec) string {
	if s.Virtio == specs.VirtioLegacy {
		return ",ioeventfd=off,max_ports=2" + virtioOptions(s)
	}
	return ",ioeventfd=off"
}

// rngOptions returns the options of the virtio RNG, which has an ioeventfd since QEMU 7.2.
func rngOptions(s specs.Spec) string {
	if specs.IsMachineTypeAtLeast(s.Machine, "7.2", "9.2.0") {
		return ",ioeventfd=off" + virtioOptions(s)
	}
	return virtioOptions(s)
}

package vm

import "vmctl/vm/host"

// Values of Spec.Virtio.
const (
	// VirtioModern devices offer virtio 1 and the legacy interface. A stored spec leaves the field empty instead.
	VirtioModern = "modern"
	// VirtioLegacy devices offer only the legacy interface. QEMU saves 1,024 queues for each modern device, which
	// takes more than a millisecond of every pause, but only the existing queues for a legacy device.
	VirtioLegacy = "legacy"
)

// WithVirtioForLevel gives a new Linux guest with protection ft legacy virtio devices, unless the user has
// chosen, or another host would not know the setting. requested is the spec before defaults were applied.
func (s Spec) WithVirtioForLevel(requested Spec, h Host) Spec {
	if requested.Virtio == "" && s.Protection.Level == ProtectFT && s.OS != OSWindows && !h.PeerLacksLegacyVirtio {
		s.Virtio = VirtioLegacy
	}
	return s
}

// virtioOptions returns the options that every virtio device gets. QEMU 10 refuses them as -global.
func (s Spec) virtioOptions() string {
	if s.Virtio == VirtioLegacy {
		return ",disable-modern=on"
	}
	return ""
}

// queueOptions returns the options of a disk, or of a NIC without vhost-net. Each pause removes and recreates an
// ioeventfd for each queue, which costs a guest with frequent checkpoints more than it saves.
func (s Spec) queueOptions() string {
	if s.Virtio == VirtioLegacy {
		return ",ioeventfd=off" + s.virtioOptions()
	}
	return ""
}

// diskOptions returns the options of a disk from which the guest may boot. Stable QEMU releases since the fix of
// CVE-2026-50626 give each queue 1,024 entries. A legacy driver has to accept that size, and SeaBIOS cannot. Any
// host may get that fix at any time, so the choice does not depend on today's QEMU.
func (s Spec) diskOptions() string {
	if s.Virtio == VirtioLegacy && s.Firmware != FirmwareUEFI && s.Kernel == "" {
		return ",ioeventfd=off"
	}
	return s.queueOptions()
}

// serialBusOptions returns the options of the guest agent's virtio-serial bus. With ioeventfd, each pause
// would remove and recreate one for each of its 64 queues. Neither the guest nor its state shows that option.
func (s Spec) serialBusOptions() string {
	if s.Virtio == VirtioLegacy {
		return ",ioeventfd=off,max_ports=2" + s.virtioOptions()
	}
	return ",ioeventfd=off"
}

// rngOptions returns the options of the virtio RNG, which has an ioeventfd since QEMU 7.2.
func (s Spec) rngOptions() string {
	if host.IsMachineTypeAtLeast(s.Machine, "7.2", "9.2.0") {
		return ",ioeventfd=off" + s.virtioOptions()
	}
	return s.virtioOptions()
}

func (s Spec) checkVirtio(f *problemList) {
	if s.Virtio != "" && s.Virtio != VirtioLegacy {
		f.add("virtio %q: use %s or %s", s.Virtio, VirtioModern, VirtioLegacy)
	}
}

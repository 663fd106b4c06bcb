package specs

// A virtio NIC offers an offload for UDP only if the host's kernel has it. Once a guest has accepted one, its state does not
// load on a host with an older kernel.

// MachineOffersUSO reports whether the machine type has UDP segmentation offload, which needs Linux 6.2.
func (s Spec) MachineOffersUSO() bool { return IsMachineTypeAtLeast(s.Machine, "8.2", "9.4.0") }

// MachineOffersTunnelOffloads reports whether the machine type has the offloads for UDP tunnels, which need Linux 6.17.
func (s Spec) MachineOffersTunnelOffloads() bool {
	return IsMachineTypeAtLeast(s.Machine, "10.2", "10.3.0")
}

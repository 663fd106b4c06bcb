package vm

import (
	"fmt"
	"os"

	"vmctl/vm/host"
	"vmctl/vm/specs"
)

// CanOpenVhost reports whether the running QEMU can open vhost-net for another NIC. QEMU's sandbox
// contains /dev/vhost-net only if the host had it when QEMU started.
func (m *Machine) CanOpenVhost() bool {
	_, err := os.Stat(fmt.Sprintf("/proc/%d/root%s", m.guard.QEMUPID(), host.VhostDevice))
	return err == nil
}

// tapOptions returns the options of the i-th NIC's tap backend.
func tapOptions(s specs.Spec, i int, o StartOptions) string {
	options := ",vhost=off"
	if s.NICHasVhost(i) && !o.NoVhost {
		options = ",vhost=on"
	}
	if n := s.NICQueues(i); n > 1 {
		options += fmt.Sprintf(",queues=%d", n)
	}
	return options
}

// nicOptions returns the options of the i-th NIC's device. They affect the device state.
func nicOptions(s specs.Spec, i int) (options string) {
	if s.NICs[i].Model == specs.ModelE1000E {
		return ""
	}
	if !s.NICHasVhost(i) {
		return queueOptions(s)
	}
	if n := s.NICQueues(i); n > 1 {
		options = fmt.Sprintf(",mq=on,vectors=%d", 2*n+2)
	}
	// Disable the virtio features queue reset and UDP segmentation offload (USO). vhost-net offers
	// them only from Linux 6.2, so a guest that uses one could not be resumed on a host with an
	// older kernel.
	if specs.IsMachineTypeAtLeast(s.Machine, "7.2", "9.2.0") {
		options += ",queue_reset=off"
	}
	if specs.IsMachineTypeAtLeast(s.Machine, "8.2", "9.4.0") {
		options += ",host_uso=off,guest_uso4=off,guest_uso6=off"
	}
	return options + virtioOptions(s)
}

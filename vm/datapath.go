package vm

import (
	"fmt"
	"os"
	"slices"

	"vmctl/vm/host"
)

const (
	maxQueues = 16
	// defaultQueues caps the default of one virtio queue per vCPU, because every pause stops and
	// starts every queue.
	defaultQueues = 4
	// maxSynICsForVhost is the most vCPUs that a guest with Hyper-V enlightenments can have if it
	// uses vhost-net. vhost-net supports 64 memory regions, and each vCPU's synthetic interrupt
	// controller (SynIC) takes up to four.
	maxSynICsForVhost = 12
)

// WithMultiqueueAndVhost enables multiqueue, with one queue per vCPU up to defaultQueues, and
// vhost-net for a new KVM guest, as far as both hosts support them. requested is the user's spec
// before defaults were applied; its settings are preserved. Each queue releases and sets an irqfd
// in every checkpoint, so a guest with protection resume gets one queue. A guest with ft, which is
// paused many times a second, does not get vhost-net either.
func (s Spec) WithMultiqueueAndVhost(requested Spec, h Host) Spec {
	if h.HasPeer {
		return s.withFastIO(requested, h.capabilities(), h.PeerCapabilities)
	}
	return s.withFastIO(requested, h.capabilities())
}

func (s Spec) withFastIO(requested Spec, hosts ...host.QEMUCapabilities) Spec {
	if s.Accel != AccelKVM || s.Protection.Level == ProtectFT || slices.ContainsFunc(hosts, func(o host.QEMUCapabilities) bool { return !o.KVM.FeaturesKnown() }) {
		return s
	}
	if requested.Queues == 0 && s.Protection.Level != ProtectResume {
		s.Queues = min(s.CPUs, defaultQueues)
	}
	fits := !host.HasHyperVFlags(s.CPU) || max(s.CPUs, s.MaxCPUs) <= maxSynICsForVhost
	if requested.Vhost == nil && fits && slices.ContainsFunc(s.NICs, NIC.supportsVhost) {
		s.Vhost = new(!slices.ContainsFunc(hosts, func(o host.QEMUCapabilities) bool { return !o.Vhost }))
	}
	return s.dataPathDefaults()
}

// dataPathDefaults clears Queues and Vhost if they select the default behaviour, so that a peer
// with the older vmctl release 0.2.0, which lacks these fields, understands the spec.
func (s Spec) dataPathDefaults() Spec {
	if s.Queues == 1 {
		s.Queues = 0
	}
	if !isTrue(s.Vhost) {
		s.Vhost = nil
	}
	return s
}

// CanOpenVhost reports whether the running QEMU can open vhost-net for another NIC. QEMU's sandbox
// contains /dev/vhost-net only if the host had it when QEMU started.
func (m *Machine) CanOpenVhost() bool {
	_, err := os.Stat(fmt.Sprintf("/proc/%d/root%s", m.guard.QEMUPID(), host.VhostDevice))
	return err == nil
}

// supportsVhost reports whether the NIC can use vhost-net and multiqueue. A user-supplied tap may
// have been created without them.
func (n NIC) supportsVhost() bool {
	return n.Type == NICBridge && orDefault(n.Model, ModelVirtio) == ModelVirtio
}

// nicHasVhost reports whether the i-th NIC is configured for vhost-net and multiqueue. That cannot
// change while the guest runs, and holds also for a QEMU that was started with NoVhost.
func (s Spec) nicHasVhost(i int) bool { return isTrue(s.Vhost) && s.NICs[i].supportsVhost() }

// UsesVhost reports whether any NIC is configured for vhost-net.
func (s Spec) UsesVhost() bool {
	return isTrue(s.Vhost) && slices.ContainsFunc(s.NICs, NIC.supportsVhost)
}

// DivertsOutput reports whether the guest has protection ft and a NIC whose frames the kernel has to
// divert to the output buffer.
func (s Spec) DivertsOutput() bool { return s.Protection.Level == ProtectFT && s.UsesVhost() }

// NICQueues returns the number of queue pairs of a NIC.
func (s Spec) NICQueues(nicIndex int) int {
	if s.nicHasVhost(nicIndex) {
		return max(s.Queues, 1)
	}
	return 1
}

// tapOptions returns the options of the i-th NIC's tap backend.
func (s Spec) tapOptions(i int, o StartOptions) string {
	options := ",vhost=off"
	if s.nicHasVhost(i) && !o.NoVhost {
		options = ",vhost=on"
	}
	if n := s.NICQueues(i); n > 1 {
		options += fmt.Sprintf(",queues=%d", n)
	}
	return options
}

// nicOptions returns the options of the i-th NIC's device. They affect the device state.
func (s Spec) nicOptions(i int) (options string) {
	if s.NICs[i].Model == ModelE1000E {
		return ""
	}
	if !s.nicHasVhost(i) {
		return s.queueOptions()
	}
	if n := s.NICQueues(i); n > 1 {
		options = fmt.Sprintf(",mq=on,vectors=%d", 2*n+2)
	}
	// Disable the virtio features queue reset and UDP segmentation offload (USO). vhost-net offers
	// them only from Linux 6.2, so a guest that uses one could not be resumed on a host with an
	// older kernel.
	if host.IsMachineTypeAtLeast(s.Machine, "7.2", "9.2.0") {
		options += ",queue_reset=off"
	}
	if host.IsMachineTypeAtLeast(s.Machine, "8.2", "9.4.0") {
		options += ",host_uso=off,guest_uso4=off,guest_uso6=off"
	}
	return options + s.virtioOptions()
}

func (s Spec) checkDataPath(f *problemList) {
	if s.Queues < 0 || s.Queues > maxQueues {
		f.add("queues %d: use 1 to %d", s.Queues, maxQueues)
	}
}

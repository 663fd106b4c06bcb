package specs

import (
	"cmp"
	"slices"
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
// vhost-net for a new KVM guest, as far as this host and the partner support them. requested is the user's spec
// before defaults were applied; its settings are preserved. Each queue releases and sets an irqfd
// in every checkpoint, so a guest with protection resume gets one queue. A guest with ft, which is
// paused many times a second, does not get vhost-net either.
func (s Spec) WithMultiqueueAndVhost(requested Spec, host Host) Spec {
	h := host.Info()
	if h.HasPartner {
		return s.withFastIO(requested, h.Capabilities, h.PartnerCapabilities)
	}
	return s.withFastIO(requested, h.Capabilities)
}

func (s Spec) withFastIO(requested Spec, hosts ...QEMUCapabilities) Spec {
	if s.Accel != AccelKVM || s.Protection.Level == ProtectFT || slices.ContainsFunc(hosts, func(o QEMUCapabilities) bool { return !o.KVM.FeaturesKnown() }) {
		return s
	}
	if requested.Queues == 0 && s.Protection.Level != ProtectResume {
		s.Queues = min(s.CPUs, defaultQueues)
	}
	fits := !HasHyperVFlags(s.CPU) || max(s.CPUs, s.MaxCPUs) <= maxSynICsForVhost
	if requested.Vhost == nil && fits && slices.ContainsFunc(s.NICs, NIC.supportsVhost) {
		s.Vhost = new(!slices.ContainsFunc(hosts, func(o QEMUCapabilities) bool { return !o.Vhost }))
	}
	return s.dataPathDefaults()
}

// WithVirtioForLevel gives a new Linux guest with protection ft legacy virtio devices, unless the user has
// chosen. requested is the spec before defaults were applied.
func (s Spec) WithVirtioForLevel(requested Spec) Spec {
	if requested.Virtio == "" && s.Protection.Level == ProtectFT && s.OS != OSWindows {
		s.Virtio = VirtioLegacy
	}
	return s
}

// dataPathDefaults clears Queues and Vhost if they select the default behaviour. The hashes of stored
// checkpoints depend on that.
func (s Spec) dataPathDefaults() Spec {
	if s.Queues == 1 {
		s.Queues = 0
	}
	if !s.EnablesVhost() {
		s.Vhost = nil
	}
	return s
}

// supportsVhost reports whether the NIC can use vhost-net and multiqueue. A user-supplied tap may
// have been created without them.
func (n NIC) supportsVhost() bool {
	return n.Type == NICBridge && cmp.Or(n.Model, ModelVirtio) == ModelVirtio
}

// NICHasVhost reports whether the i-th NIC is configured for vhost-net and multiqueue. That cannot
// change while the guest runs, and holds also for a QEMU that was started with NoVhost.
func (s Spec) NICHasVhost(i int) bool { return s.EnablesVhost() && s.NICs[i].supportsVhost() }

// EnablesVhost reports whether the NICs that support vhost-net use it, including NICs that are added later.
func (s Spec) EnablesVhost() bool { return isTrue(s.Vhost) }

// UsesVhost reports whether any NIC is configured for vhost-net.
func (s Spec) UsesVhost() bool {
	return s.EnablesVhost() && slices.ContainsFunc(s.NICs, NIC.supportsVhost)
}

// DivertsOutput reports whether the guest's output is buffered, and it has a NIC whose frames only the kernel can
// divert to the output buffer.
func (s Spec) DivertsOutput() bool {
	isBuffered := s.Protection.Level == ProtectFT || s.Protection.HoldsOutputAfterFlush()
	return isBuffered && s.UsesVhost()
}

// NICQueues returns the number of queue pairs of a NIC.
func (s Spec) NICQueues(nicIndex int) int {
	if s.NICHasVhost(nicIndex) {
		return max(s.Queues, 1)
	}
	return 1
}

func (s Spec) checkDataPath(f *Problems) {
	if s.Queues < 0 || s.Queues > maxQueues {
		f.Add("queues %d: use 1 to %d", s.Queues, maxQueues)
	}
}

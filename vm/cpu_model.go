package vm

import (
	"fmt"
	"strings"

	"vmctl/vm/host"
)

// cpuTarget returns the CPU support of each host that must be able to run a guest with this
// accelerator: this host and its peer, if any.
func (h Host) cpuTarget(accel string) host.ClusterCPUs {
	t := host.ClusterCPUs{Hosts: []host.CPUSupport{h.capabilities().CPUSupportFor(accel)}, KVM: accel == AccelKVM}
	if h.HasPeer {
		t.Hosts = append(t.Hosts, h.PeerCapabilities.CPUSupportFor(accel))
	}
	for _, other := range h.OtherCapabilities {
		if support := other.CPUSupportFor(accel); support.FeaturesKnown() {
			t.Hosts = append(t.Hosts, support)
		}
	}
	return t
}

// cpuDefault expands "auto", an empty model or an x86-64 level such as x86-64-v3 to a QEMU CPU
// model. Any other model is returned unchanged.
func (s Spec) cpuDefault(h Host) string {
	if expanded := h.cpuTarget(s.Accel).ExpandModel(s.CPU); expanded != s.CPU {
		s.CPU = expanded
		return s.WithPhysBitsAndHyperV(h).CPU
	}
	return s.CPU
}

// WithPhysBitsAndHyperV completes the CPU model of a KVM guest with the hosts' physical address
// width and, for Windows, the Hyper-V enlightenments. Use it only for a newly chosen model, because
// an existing guest must keep its hardware.
func (s Spec) WithPhysBitsAndHyperV(h Host) Spec {
	if s.Accel != AccelKVM {
		return s
	}
	t := h.cpuTarget(s.Accel)
	if s.CPU = t.LimitPhysBits(s.CPU); s.OS == OSWindows {
		s.CPU = t.AddHyperVFlags(s.CPU)
	}
	return s
}

// WithDefaultsForChange is like WithDefaults for a changed spec, and also completes a newly chosen CPU model.
func (s Spec) WithDefaultsForChange(old Spec, h Host) Spec {
	requested := s.CPU
	if s = s.WithDefaults(h); s.CPU != old.CPU {
		s.CPU = host.KeepStoredModel(old.CPU, requested, s.WithPhysBitsAndHyperV(h).CPU)
	}
	return s
}

// cpuArgument returns the value of -cpu. If the guest's physical address width exceeds this host's,
// the width is reduced. The firmware would otherwise map devices at addresses that this host cannot
// reach.
func (s Spec) cpuArgument(h Host) string {
	if s.Accel != AccelKVM {
		return s.CPU
	}
	return host.LimitPhysBits(s.CPU, h.PhysBits)
}

// CheckHostsSupportCPUModel returns a *SpecError if a host that may run the guest lacks features of
// the guest's x86-64 level, such as x86-64-v3. QEMU would only warn, and boot the guest without
// them.
func (s Spec) CheckHostsSupportCPUModel(h Host) error {
	var f problemList
	check := func(support host.CPUSupport, where string) {
		if missing := support.MissingFeatures(s.CPU); len(missing) > 0 {
			f.add("cpu: %s supports only %s with accel %s, and lacks %s; use that level or auto, without these flags", where, support.HighestPSABILevel(), s.Accel, strings.Join(missing, ", "))
		}
	}
	check(h.capabilities().CPUSupportFor(s.Accel), "this host")
	if s.Protection.Level != ProtectNone {
		check(h.PeerCapabilities.CPUSupportFor(s.Accel), "the other host")
	}
	return f.err(s.Name)
}

// CPUModelWarning returns a warning about the CPU model that the guest gets, or "" if there is
// none. It covers invtsc without a fixed frequency, a node whose CPU is unknown, and nodes with
// different CPU vendors.
func (s Spec) CPUModelWarning(h Host) string {
	t := h.cpuTarget(s.Accel)
	switch model := t.ExpandModel(s.CPU); {
	case strings.Contains(model, "invtsc") && !strings.Contains(model, "tsc-freq") && s.Protection.ResumesOnFailover():
		return fmt.Sprintf("with invtsc the clock of %s runs at a wrong rate on a host with another TSC frequency; add tsc-frequency=HZ, so that such a host is refused", s.Name)
	case s.Accel != AccelKVM || model == s.CPU:
		return ""
	case !t.AllFeaturesKnown():
		return fmt.Sprintf("%s gets the CPU %s and no mitigation flags, because a node has not reported its CPU: it is unreachable, lacks KVM or runs an earlier vmctl. "+
			"`vmctl vm set %[1]s --cpu auto` chooses again", s.Name, host.DescribeCPUModel(model))
	case t.MixesVendors():
		return fmt.Sprintf("the nodes' CPUs are of different vendors, so %s sees one vendor on both. Do not load ptp_kvm in it; see /usr/share/doc/vmctl/docs/guides/cpu-models.md", s.Name)
	}
	return ""
}

// CheckAutoCPUModelResolvable returns a *SpecError if the spec asks for CPU "auto" while a host's
// CPU is unknown. "auto" means the highest x86-64 level that both hosts support. Guessing a low
// level instead could prevent an existing guest from booting.
func (s Spec) CheckAutoCPUModelResolvable(h Host) error {
	var f problemList
	if host.IsAutoCPUModel(s.CPU) && !h.cpuTarget(s.Accel).AllFeaturesKnown() {
		f.add("cpu auto: a node has not reported its CPU, because it is unreachable, lacks KVM or runs an earlier vmctl; try again later, or name a level such as x86-64-v3")
	}
	return f.err(s.Name)
}

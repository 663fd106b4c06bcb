package vm

import "vmctl/vm/specs"

// cpuArgument returns the value of -cpu. If the guest's physical address width exceeds this host's,
// the width is reduced. The firmware would otherwise map devices at addresses that this host cannot
// reach.
func cpuArgument(s specs.Spec, h Host) string {
	if s.Accel != specs.AccelKVM {
		return s.CPU
	}
	return specs.LimitPhysBits(s.CPU, h.PhysBits)
}

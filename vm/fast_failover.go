package vm

import "fmt"

// outputBesideNICs names the first thing through which the guest has effects that output buffering cannot
// hold back, or returns "". A port without a device has none.
func (s Spec) outputBesideNICs() string {
	for _, d := range s.Devices {
		if d.Name != "" {
			return fmt.Sprintf("the %s device %s", d.Type, d.Name)
		}
	}
	for _, d := range s.SharedDisks() {
		return fmt.Sprintf("the disk %s in the shared pool %s", d.Name, d.Pool)
	}
	return ""
}

func (s Spec) checkFastFailover(f *problemList) {
	if output := s.outputBesideNICs(); s.Protection.FastFailover && output != "" {
		f.add("protection fast_failover: output to %s is not buffered, so two copies of the guest could use it at once; "+
			"do without it, or use --fast-failover=false", output)
	}
}

// WhyNoFastFailover returns which of the guest's settings rules out a failover that does not wait for the
// lease, or "" if none does.
func (s Spec) WhyNoFastFailover() string {
	switch p, output := s.Protection, s.outputBesideNICs(); {
	case !p.FastFailover:
		return "it is turned off"
	case p.Level != ProtectFT:
		return "it needs protection ft"
	case output != "": // an owner with an older release has added the device
		return "output to " + output + " is not buffered"
	case p.Degraded == DegradedBlockOutput:
		return "with --degraded hold the guest is silent after a failover anyway"
	case orDefault(s.Recovery.Action, RecoverResume) != RecoverResume:
		return "with --recovery " + s.Recovery.Action + " a false alarm would end the running guest"
	}
	return ""
}

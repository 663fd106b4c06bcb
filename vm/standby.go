package vm

// NoStandbyReason returns why the guest gets no standby QEMU on the peer, or "" if it gets one.
// Guests with forwarded ports or user-supplied taps get none: the standby would open those at once,
// and accept connections or queue packets long before any failover.
func (s Spec) NoStandbyReason() string {
	switch {
	case !s.Protection.ResumesOnFailover():
		return "the guest has no checkpoints (protection " + s.Protection.Level + ")"
	case !isTrueOrUnset(s.Standby):
		return "the guest's spec says standby: false"
	case s.Recovery.Action == RecoverRestart:
		return "the guest's recovery policy boots it"
	}
	for _, n := range s.NICs {
		if n.Type == NICTap {
			return "the guest uses a tap device of the host"
		}
		if len(n.Forward) > 0 {
			return "the guest uses forwarded ports of the host"
		}
	}
	return ""
}

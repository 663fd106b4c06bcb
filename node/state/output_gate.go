package state

import (
	"vmctl/ha"
	"vmctl/node/model"
)

// The partner may take a gated guest over while it still executes here (ha.GuestRecord.Gated). Until the lease
// core confirms that this is no longer possible, nothing may leave the guest without a committed checkpoint.

// gatePhase is what the lease core has been told about the running guest's output.
type gatePhase int

const (
	ungated     gatePhase = iota // no fast failover can succeed
	gateUnknown                  // a previous agent may have reported the guest as gated
	gated
	ungating // the core has yet to answer the request to open the gate
)

type outputGate struct {
	phase      gatePhase
	request    uint64 // numbers the requests to open the gate
	isBypassed bool   // a host device may be attached
}

// MayFailOverFast reports whether the partner may be running the guest already, although this node has a lease.
func (s *State) MayFailOverFast() bool { return s.gate.phase != ungated }

// IsGatedOnOwner reports whether this node's lease record allows a fast failover of the guest.
func (s *State) IsGatedOnOwner() bool { return s.recordIsGated }

// SetGatedOnOwner stores the result of IsGatedOnOwner. It wakes no waiters.
func (g *Guest) SetGatedOnOwner(isGated bool) {
	g.updateQuietly(func(s *State) { s.recordIsGated = isGated })
}

// WhyNotGated returns why the running guest must not be reported as gated, or "" if only its output buffer
// decides that.
func (s *State) WhyNotGated() string {
	switch why := s.record.Spec.WhyNoFastFailover(); {
	case why != "":
		return why
	case s.gate.isBypassed:
		return "a host device may still be attached"
	case !s.attached:
		return "the replica is not in sync"
	case s.compatCheck.State == model.TrialRefused:
		return s.DescribePartner() + " would have to boot the guest"
	}
	return ""
}

// ResetOutputGate prepares for a QEMU process. A new one is not gated, because its start has outdated the replica or opened the gate.
func (g *Guest) ResetOutputGate(isAdopted bool) {
	g.update(func(s *State) {
		s.gate.phase, s.gate.isBypassed = ungated, len(s.record.Spec.Devices) > 0
		if isAdopted {
			s.gate.phase = gateUnknown
		}
	})
}

// ReportOutputGate tells the lease core whether the guest is gated, if that has changed or if repeat is set.
// isClosed says that the partner has committed a checkpoint that was taken under the closed gate. The caller must
// keep the gate from opening during the call.
func (g *Guest) ReportOutputGate(leaseCore LeaseEventSink, epoch uint64, isClosed, repeat bool) {
	event, isDue := ha.OutputGated{Guest: ha.GuestID(g.ID), Epoch: epoch}, false
	g.updateQuietly(func(s *State) {
		before := s.gate.phase
		if event.Gated = isClosed && s.WhyNotGated() == ""; event.Gated {
			s.gate.phase = gated
		} else if before == gated || before == gateUnknown {
			s.gate.phase, s.gate.request = ungating, s.gate.request+1
		}
		event.Request, isDue = s.gate.request, s.gate.phase != before || repeat && before != ungated
	})
	if isDue {
		leaseCore.Submit(event)
	}
}

// ConfirmOutputMayOpen records the lease core's answer to the latest request to open the gate, and ignores any other.
func (g *Guest) ConfirmOutputMayOpen(answer ha.OutputMayOpen) {
	g.update(func(s *State) {
		if s.gate.phase == ungating && s.gate.request == answer.Request && s.epoch == answer.Epoch {
			s.gate.phase = ungated
		}
	})
}

// SetGateBypassed stores whether a host device may be attached to the guest. After setting it, the caller must
// wait until MayFailOverFast is false before it attaches one.
func (g *Guest) SetGateBypassed(isBypassed bool) {
	if g.State().gate.isBypassed != isBypassed {
		g.update(func(s *State) { s.gate.isBypassed = isBypassed })
	}
}

package sim

import "vmctl/ha"

// gate holds back the output of an ft guest until the standby has acknowledged a checkpoint. It is
// part of QEMU, and so survives the agent.
type gate struct {
	closed bool
	first  uint64 // the number of the first checkpoint that is taken under the closed gate
	agent  gateAgent
}

// gateAgent is what an agent remembers about a gate.
type gateAgent struct {
	agentGen  uint64
	reported  bool   // OutputGated was sent with Gated true
	request   uint64 // the unanswered OutputGated with Gated false, or 0
	outdating bool   // a replaced copy has asked to outdate the replica
}

// gateOn returns the gate of the guest's QEMU on a host.
func (v *volume) gateOn(h *host) *gate {
	g := &h.machine[v.index].gate
	if g.agent.agentGen != h.agentGen {
		g.agent = gateAgent{agentGen: h.agentGen}
	}
	return g
}

// serveGates plays the part of both agents in a fast failover. A copy that has been replaced takes part too.
func (v *volume) serveGates() {
	for _, h := range v.w.hosts[:nodes] {
		if h.running() && h.executes(v.index) {
			v.serveGate(h)
		}
		if m := &h.machine[v.index]; h.executes(v.index) && !m.gate.closed {
			v.showOutput(h)
		}
	}
}

func (v *volume) serveGate(h *host) {
	w, g, epoch := v.w, v.gateOn(h), h.machine[v.index].epoch
	wanted, replicates := v.level == ha.LevelFT && v.bypasses <= 0, v.activeHost() == h && v.engine.attached
	switch {
	case !wanted && g.closed && g.agent.request == 0:
		w.lastGateRequest++
		g.agent.request, g.agent.reported = w.lastGateRequest, false
		h.deliver(ha.OutputGated{Guest: v.id, Epoch: epoch, Request: w.lastGateRequest})
	case !wanted || !replicates:
	case !g.closed:
		if w.chance(0.5) {
			g.closed, g.first = true, v.sequence[h.index]+1
		}
	case v.engine.lastAcked < g.first && !w.opt.InjectedViolations.GatedBeforeCheckpoint:
		v.sendCheckpoint()
	case !g.agent.reported || w.chance(0.04):
		g.agent.request, g.agent.reported = 0, true
		h.deliver(ha.OutputGated{Guest: v.id, Epoch: epoch, Gated: true})
	}
}

// onMayOpen handles the core's permission to open the gate.
func (v *volume) onMayOpen(h *host, a ha.OutputMayOpen) {
	if g := v.gateOn(h); h.machine[v.index].epoch == a.Epoch && g.agent.request == a.Request {
		v.w.stats.GatesOpened++
		v.openGate(h)
	}
}

// giveUpStandby outdates the replica, as an owner does whose standby's kernel is silent.
func (v *volume) giveUpStandby(h *host) {
	g, e := v.gateOn(h), &v.engine
	switch {
	case !g.closed || g.agent.outdating:
		return
	case v.activeHost() != h:
		g.agent.outdating = true
	case e.detachRequested || e.detached || !h.diskWorks():
		return
	default:
		e.detachRequested, e.attached = true, false
	}
	h.deliver(ha.ReplicaState{Guest: v.id, Epoch: h.machine[v.index].epoch})
}

func (v *volume) openGate(h *host) {
	h.machine[v.index].gate = gate{}
	if h.executes(v.index) {
		v.showOutput(h)
	}
}

// showOutput lets clients see everything that the copy on h has done.
func (v *volume) showOutput(h *host) {
	m := &h.machine[v.index]
	if m.epoch < v.topEpoch && !v.revived {
		v.w.violate("%s lets output of %s out at epoch %d after epoch %d began", h.id, v.id, m.epoch, v.topEpoch)
	}
	v.shown = m.ram
}

// isMute reports whether the copy on h was replaced in a fast failover and cannot be heard. Only such a copy may
// execute beside its successor.
func (v *volume) isMute(h *host) bool {
	m := &h.machine[v.index]
	return m.gate.closed && m.epoch+1 == v.fastEpoch
}

// noteTakeOver checks that a fast failover rolls back no output, not even that from before the gate closed.
func (v *volume) noteTakeOver(h *host, a ha.TakeOver) {
	w, r := v.w, &v.replica[h.index]
	if a.Epoch <= v.topEpoch || !a.Fast {
		return
	}
	v.fastEpoch = a.Epoch
	w.stats.FastFailovers++
	if w.hosts[1-h.index].executes(v.index) {
		w.stats.MuteCopies++
	}
	if a.Run && r.hasMemory && r.last.ram < v.shown {
		w.violate("%s resumes %s at write %d in a fast failover, but clients have seen the output of write %d", h.id, v.id, r.last.ram, v.shown)
	}
}

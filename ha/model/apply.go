package model

import "vmctl/ha"

// apply performs one transition and checks the resulting state.
func (w *world) apply(c Transition) {
	a, b := int(c.A), int(c.B)
	if c.Kind >= CutLink {
		w.faults++
	}
	switch c.Kind {
	case PassSecond:
		w.passSecond()
	case UnreplicatedWrite:
		e := &w.engine[a]
		e.detachRequested, e.attached = true, false
		w.feed(e.host, ha.ReplicaState{Guest: guests[a], Epoch: e.epoch})
	case ReportSilence:
		w.feed(a, ha.PeerKernelSilent{For: ha.FastFailoverSilence})
	case OpenGate:
		w.askToOpenGate(a, b)
	case RestoreLink:
		w.link[a][b], w.link[b][a] = linkUp, linkUp
	case CutLink:
		w.link[a][b], w.link[b][a] = linkCut, linkCut
	case Isolate:
		for j := range hosts {
			if j != a {
				w.link[a][j], w.link[j][a] = linkCut, linkCut
			}
		}
	case CutOneWay:
		w.link[a][b] = linkCut
	case DelayMessages:
		w.link[a][b] = linkHolds
	case Deliver, Duplicate:
		e := w.held[a]
		if c.Kind == Deliver {
			w.held = append(w.held[:a:a], w.held[a+1:]...)
		}
		w.feed(e.to, ha.Received{Message: e.message})
	case Switchover:
		i := w.engine[a].host
		w.host[i].machine[a] = machine{}
		w.feed(i, ha.Switchover{Guest: guests[a], KeepsCopy: true})
	case SetMode:
		w.gen++
		n := ha.ClusterConfig{Gen: w.gen, By: ids[0], Nodes: [2]ha.NodeID{ids[0], ids[1]}, Mode: ha.ModeNone}
		if a == 1 {
			n.Mode, n.Witness = ha.ModeWitness, ids[witnessIndex]
		}
		w.feed(0, ha.SetCluster{Cluster: n})
	case SetLease:
		w.gen++
		n := w.host[0].cluster
		n.Gen, n.By, n.Lease = w.gen, ids[0], leaseLengths[a]
		w.feed(0, ha.SetCluster{Cluster: n})
	default:
		w.hostEvent(c.Kind, a, b)
	}
	w.check()
}

func (w *world) hostEvent(k TransitionKind, i, r int) {
	h := &w.host[i]
	switch k {
	case Start:
		h.power = true
		w.start(i)
	case Resume:
		h.paused, h.suspended = false, false
		queued := h.inbox
		h.inbox = nil
		for _, l := range queued {
			w.feed(i, l.event)
		}
	case FreeDiskSpace:
		h.full = false
	case FillStore:
		h.full = true
	case Crash:
		w.stop(i)
	case Restart:
		w.stop(i)
		w.start(i)
	case PowerOff:
		w.stop(i)
		h.power, h.machine = false, [maxGuests]machine{}
	case Pause:
		h.paused = true
	case Suspend:
		h.suspended = true
	case Drift:
		w.rate = i
	case FenceExecute, FenceConfirm, FenceFail:
		w.fenceEvent(k, i)
	}
}

// fenceEvent performs a transition of the fencing device that node i is using.
func (w *world) fenceEvent(k TransitionKind, i int) {
	s := &w.fences[i]
	if k == FenceExecute {
		if s.id != 0 && !s.executed {
			s.executed = true
		} else {
			s.stray = false
		}
		w.hostEvent(PowerOff, 1-i, 0)
		return
	}
	answer := ha.Fenced{ID: s.id, OK: k == FenceConfirm, Err: "failed"}
	current := s.boot == w.host[i].boot
	s.id, s.executed, s.stray = 0, false, s.stray || !s.executed
	if current {
		w.feed(i, answer)
	}
}

// requestFence records that node i has asked the fencing device to power off its peer. An earlier
// request that is still pending becomes stray: the device may execute it at any later time.
func (w *world) requestFence(i int, a ha.Fence) {
	s := &w.fences[i]
	s.stray = s.stray || s.id != 0 && !s.executed
	s.id, s.boot, s.executed = a.ID, w.host[i].boot, false
}

// hostCount returns the number of hosts that take part: the two nodes, plus the witness in
// ModeWitness.
func (w *world) hostCount() int {
	if w.mode == ha.ModeWitness {
		return hosts
	}
	return nodes
}

// passSecond advances time by one second, first for the guards and then for the agents.
func (w *world) passSecond() {
	for i := range w.host {
		h := &w.host[i]
		h.now += rates[w.rate][i]
		w.agentKeys[i] = ""
		for g := range h.machine {
			if w.variant == TimerStopsOnSuspend && h.suspended && h.machine[g].deadline != ha.Forever {
				h.machine[g].deadline += rates[w.rate][i]
			}
		}
	}
	w.check()
	for i := range w.host {
		w.feed(i, ha.Tick{})
	}
	if w.variant == NoArbiter {
		w.promoteOnSilence()
	}
	for g := range w.guestCount {
		w.resync(g)
		w.closeGate(g)
	}
}

// resync brings the standby's replica in sync, if replication is possible.
func (w *world) resync(g int) {
	e := &w.engine[g]
	if !w.isServing(g) || e.attached || !w.canReplicate(g) {
		return
	}
	peer := 1 - e.host
	w.host[peer].replica[g] = replica{complete: true, epoch: e.epoch}
	e.attached, e.detached, e.detachRequested = true, false, false
	w.feed(peer, ha.StandbyReplicaReport{Guest: guests[g], Ready: true, Epoch: e.epoch})
	w.feed(e.host, ha.ReplicaState{Guest: guests[g], Epoch: e.epoch, InSync: true})
}

// initialState returns the state at which a search begins: every guest runs on its owner, and its
// replica is in sync.
func initialState(b SearchBounds) *world {
	v, count := b.Variant, max(b.Guests, 1)
	w := &world{variant: v, guestCount: count, gen: 1, mode: b.Mode, fastFailover: b.FastFailover}
	if w.mode == "" {
		w.mode = ha.ModeWitness
	}
	for i := range w.host {
		h := &w.host[i]
		h.now, h.power = ha.Time(100e9), true
		h.cluster = ha.ClusterConfig{Gen: 1, By: ids[0], Nodes: [2]ha.NodeID{ids[0], ids[1]}, Mode: ha.ModeWitness, Witness: ids[witnessIndex]}
		switch {
		case v == NoArbiter:
			h.cluster.Mode, h.cluster.Witness = ha.ModeNone, ""
		case w.mode != ha.ModeWitness:
			h.cluster.Mode, h.cluster.Witness, h.cluster.Bias = w.mode, "", ids[1]
		}
		w.start(i)
	}
	w.passSecond()
	level := ha.LevelResume
	if b.FastFailover {
		level = ha.LevelFT
	}
	for g := range count {
		w.feed(g, ha.AddGuest{Record: ha.GuestRecord{Guest: guests[g], Run: true, Level: level}})
	}
	for range 8 {
		w.passSecond()
	}
	return w
}

package sim

import (
	"time"

	"vmctl/ha"
)

// Request IDs, from which the simulator tells what a reply answers. A Promote request adds the
// guest's index to its base ID, and a create request adds the attempt's number.
const (
	idSwitchover   = 7
	idDiskFailover = 8
	idUnsafe       = 100 // promote without confirming that the peer is off
	idPromotion    = 200 // promote and confirm that the peer is off
	idCreate       = 1000
)

// operate performs a user or operator action, such as changing the witness or stopping, switching
// over, removing or promoting a guest. It reports whether there was anything to do.
func (w *world) operate(f Fault) bool {
	switch f.Kind {
	case DropWitness:
		w.setMode(w.hosts[f.Where], ha.ModeNone, "")
	case AddWitness:
		w.setMode(w.hosts[f.Where], ha.ModeWitness, w.hosts[f.Other].id)
	case SetFence:
		w.setMode(w.hosts[f.Where], ha.ModeFence, "")
	case SetBias:
		w.setMode(w.hosts[f.Where], ha.ModePreferredNode, "")
	case SetLease:
		h := w.hosts[f.Where]
		n := h.cluster
		n.By, n.Lease = h.id, f.For
		n.Gen = w.nextGen()
		h.deliver(ha.SetCluster{Cluster: n})
	case LoseWitness:
		return w.loseWitness(f)
	case StopGuest:
		v := w.guests[f.Other]
		w.setRun(v, false)
		w.after(int64(f.For), func() { w.setRun(v, true) })
	case Unprotect:
		v := w.guests[f.Other]
		w.setLevel(v, ha.LevelNone)
		w.after(int64(f.For), func() { w.setLevel(v, v.protectedLevel) })
	case Switchover:
		return w.switchOver(w.guests[f.Other])
	case ReplaceGuest:
		return w.replace(w.guests[f.Other], int64(f.For))
	case PowerOffAndPromote:
		w.hosts[f.Where].keptOff = true
		w.hosts[f.Where].powerOff()
		survivor := w.hosts[1-f.Where]
		w.after(int64(f.For), func() {
			for _, v := range w.guests {
				w.promote(survivor, v)
			}
		})
	case UnsafePromote:
		return w.promoteUnsafely(w.guests[f.Other])
	}
	return true
}

// nextGen returns a configuration generation that no node has seen.
func (w *world) nextGen() uint64 {
	for _, h := range w.hosts {
		w.gen = max(w.gen, h.cluster.Gen)
	}
	w.gen++
	return w.gen
}

// newConfig returns the next version of a cluster configuration, as made by the node by.
func (w *world) newConfig(previous ha.ClusterConfig, by ha.NodeID, mode ha.TiebreakerMode, witness ha.NodeID) ha.ClusterConfig {
	n := ha.ClusterConfig{Gen: w.nextGen(), By: by, Nodes: previous.Nodes, Mode: mode, Lease: previous.Lease}
	switch mode {
	case ha.ModeWitness:
		n.Witness = witness
	case ha.ModePreferredNode:
		n.Bias = previous.Nodes[w.rng.IntN(nodes)]
	case ha.ModeFence:
		n.FenceDelay = time.Duration(w.rng.IntN(3)) * 2 * time.Second
	}
	return n
}

func (w *world) setMode(h *host, mode ha.TiebreakerMode, witness ha.NodeID) {
	w.stats.Rebinds++
	h.deliver(ha.SetCluster{Cluster: w.newConfig(h.cluster, h.id, mode, witness)})
}

// loseWitness powers off the current witness until the faults end. An operator later configures the
// spare witness.
func (w *world) loseWitness(f Fault) bool {
	h := w.hosts[f.Where]
	for i := nodes; i < nodes+witnesses; i++ {
		if lost := w.hosts[i]; lost.id == h.cluster.Witness && lost.power {
			spare := w.hosts[nodes+(i-nodes+1)%witnesses]
			if spare.keptOff {
				return false
			}
			lost.keptOff = true
			lost.powerOff()
			w.after(int64(f.For), func() { w.setMode(h, ha.ModeWitness, spare.id) })
			return true
		}
	}
	return false
}

// promote sends an operator's Promote request that confirms that the other node is off.
func (w *world) promote(h *host, v *volume) {
	w.stats.Promotions++
	v.manual = true
	h.deliver(ha.Promote{ID: uint64(idPromotion + v.index), Guest: v.id, ConfirmPeerOff: true})
}

// promoteUnsafely simulates an operator who promotes a guest while its owner may be alive. Either
// the operator does not confirm that the peer is off, and the request must be refused, or the
// operator confirms it falsely, and the witness must prevent split brain.
func (w *world) promoteUnsafely(v *volume) bool {
	i := w.rng.IntN(nodes)
	h := w.hosts[i]
	if !h.running() || h.busy || !v.exists {
		return false
	}
	if !w.falseConfirm || w.chance(0.3) {
		h.deliver(ha.Promote{ID: uint64(idUnsafe + v.index), Guest: v.id})
		return true
	}
	core := h.core.(*ha.LeaseCore)
	s := core.Status()
	witnessUp := s.WitnessLastSeen != 0 && h.local()-s.WitnessLastSeen < s.FailureTimeout-ha.Time(2*w.timing.Tick+w.timing.Heartbeat)
	if !witnessUp || h.records[v.id].Arbiter == "" {
		return false
	}
	w.promote(h, v)
	return true
}

// onReply checks a node's reply to a request to promote or create a guest.
func (w *world) onReply(h *host, r ha.Reply) {
	switch i := int(r.ID); {
	case i == idDiskFailover && r.Code == ha.OK:
		w.stats.DiskFailovers++
	case i >= idCreate:
		w.onCreateReply(h, i-idCreate, r)
	case i >= idUnsafe && i < idUnsafe+len(w.guests):
		if r.Code == ha.OK {
			w.violate("%s promotes %s without confirmation that the peer is off", h.id, w.guests[i-idUnsafe].id)
		}
	case i >= idPromotion && i < idPromotion+len(w.guests):
		v := w.guests[i-idPromotion]
		// A request that could not be stored may or may not have taken effect.
		if r.Code != ha.OK && r.Code != ha.CodeStorage {
			v.manual = false
		} else if own := h.records[v.id]; own.Owner == h.id && own.Epoch < v.topEpoch {
			v.revived = true
		}
	}
}

// owner returns the owning node on which the guest's QEMU and the agent are running, or nil.
func (w *world) owner(v *volume) *host {
	for _, h := range w.hosts[:nodes] {
		if r, ok := h.records[v.id]; ok && r.Owner == h.id && h.running() && h.machine[v.index].alive {
			return h
		}
	}
	return nil
}

// setRun simulates a user who repeats a start or stop command until the owner has stored it.
func (w *world) setRun(v *volume, run bool) {
	v.wantRunning = run
	w.repeatCommand(v, func(h *host, r ha.GuestRecord) (ha.Event, bool) {
		if !run && v.wantRunning == run {
			h.killGuest(v)
		}
		return ha.SetRun{Guest: v.id, Run: run}, r.Run == run
	}, func() bool { return v.wantRunning == run })
}

func (w *world) setLevel(v *volume, level ha.ProtectionLevel) {
	v.level = level
	w.repeatCommand(v, func(_ *host, r ha.GuestRecord) (ha.Event, bool) {
		return ha.SetLevel{Guest: v.id, Level: level}, r.Level == level
	}, func() bool { return v.level == level })
}

// repeatCommand repeats a request to the guest's owner for as long as it is wanted and has not
// taken effect.
func (w *world) repeatCommand(v *volume, request func(*host, ha.GuestRecord) (ha.Event, bool), wanted func() bool) {
	id := v.id
	w.retryUntil(func() bool {
		if v.id != id || !v.exists || !wanted() {
			return true
		}
		done, missed, top := false, false, uint64(0) // top is the highest epoch seen, because a former owner may still believe that it owns the guest
		for _, h := range w.hosts[:nodes] {
			r, ok := h.records[v.id]
			if !ok || r.Owner != h.id {
				continue
			}
			if !h.running() || h.busy {
				missed = true
				continue
			}
			ev, already := request(h, r)
			if r.Epoch >= top {
				top, done = r.Epoch, already && h.storeFaults <= 0
			}
			h.deliver(ev)
		}
		return done && !missed
	})
}

func (w *world) retryUntil(try func() bool) {
	if !try() {
		w.after(500e6, func() { w.retryUntil(try) })
	}
}

// switchOver stops the guest and transfers it to the peer, if its replica is in sync.
func (w *world) switchOver(v *volume) bool {
	h := w.owner(v)
	if h == nil || !h.executes(v.index) || !v.engine.attached || v.activeHost() != h {
		return false
	}
	peer := w.hosts[1-h.index]
	if !h.diskWorks() || !h.reachesStorageOf(peer) || !v.acceptsReplication(peer, v.engine.epoch) || h.busy {
		return false
	}
	if v.shared == nil {
		c, ok := v.capture(h)
		if !ok || !v.commit(peer, c) {
			return false
		}
		v.engine.lastAcked = c.number
	}
	w.stats.Handovers++
	w.logf("switchover of %s from %s", v.id, h.id)
	h.killGuest(v)
	h.deliver(ha.Switchover{ID: idSwitchover, Guest: v.id, KeepsCopy: w.opt.SourceKeepsCopy && v.shared == nil})
	return true
}

// replace removes a guest and later creates a new one under another ID, as users do. Only a running
// owner can remove a guest.
func (w *world) replace(v *volume, later int64) bool {
	h := w.owner(v)
	if h == nil || h.busy || !v.exists {
		return false
	}
	h.killGuest(v)
	h.deliver(ha.RemoveGuest{Guest: v.id})
	v.wantRunning, v.exists = false, false
	w.after(later, func() {
		for _, k := range w.hosts[:nodes] {
			k.killGuest(v) // a real agent also kills the QEMU of a removed guest
		}
		n := newVolume(w, v.index)
		n.renames, n.storeFailed = v.renames, v.storeFailed
		n.assignNewID()
		*v = *n
		w.create(v)
	})
	return true
}

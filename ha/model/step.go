package model

import (
	"fmt"

	"vmctl/ha"
)

func indexOf(id ha.NodeID) int {
	for i := range ids {
		if ids[i] == id {
			return i
		}
	}
	return -1
}

func guestIndex(id ha.GuestID) int {
	for g := range guests {
		if guests[g] == id {
			return g
		}
	}
	return -1
}

// start starts the agent on host i from the host's stored state.
func (w *world) start(i int) {
	h := &w.host[i]
	h.agent, h.paused, h.inbox = true, false, nil
	h.boot++
	w.agentKeys[i] = ""
	var records []ha.GuestRecord
	for g := range w.guestCount {
		if i == witnessIndex && w.variant == ForgetfulWitness {
			h.store[g] = slot{}
		}
		r := h.store[g].rec
		if h.machine[g].opening = false; h.store[g].ok {
			records = append(records, r)
		}
	}
	var err error
	if i == witnessIndex {
		w.witness, err = ha.NewWitness(ha.WitnessSetup{Self: ids[i], StartCount: h.boot, Timing: timing(), Start: h.now, Records: records})
	} else {
		setup := ha.LeaseCoreSetup{Self: ids[i], AgentStartCount: h.boot, Timing: timing(), Start: h.now, Cluster: h.cluster, Records: records}
		w.core[i], err = ha.NewLeaseCore(setup)
	}
	if err != nil {
		w.violate("%v", err)
		return
	}
	w.exclusive[i] = true
	for g := range w.guestCount {
		if m := h.machine[g]; i != witnessIndex && m.alive && m.epoch >= w.engine[g].epoch {
			w.engine[g] = engine{host: i, epoch: m.epoch}
		}
		if r := h.replica[g]; i != witnessIndex && r.complete {
			w.feed(i, ha.StandbyReplicaReport{Guest: guests[g], Ready: true, Epoch: r.epoch})
		}
	}
	w.feed(i, ha.Tick{})
	if i != witnessIndex {
		w.replayOldHeartbeat(i)
	}
}

func (w *world) stop(i int) {
	h := &w.host[i]
	h.agent, h.paused, h.inbox = false, false, nil
	w.agentKeys[i] = ""
	if i == witnessIndex {
		w.witness = nil
	} else {
		w.core[i] = nil
	}
}

// feed delivers an event to an agent, and then every event that it causes at the same instant.
func (w *world) feed(i int, ev ha.Event) {
	if w.queue == nil {
		w.queue = make([]delivery, 0, 8)
	}
	w.queue = append(w.queue, delivery{i, ev})
	if len(w.queue) > 1 {
		return // an outer call is already draining the queue
	}
	for n := 0; len(w.queue) > 0; n++ {
		d := w.queue[0]
		if n > 200 {
			w.violate("endless message exchange: %v", d)
			w.queue = nil
			return
		}
		w.handle(d.to, w.trustStandby(d.ev))
		w.queue = w.queue[1:]
	}
}

func (w *world) handle(i int, ev ha.Event) {
	h := &w.host[i]
	if !h.power || !h.agent {
		return
	}
	if h.paused || h.suspended {
		if _, tick := ev.(ha.Tick); !tick {
			h.inbox = append(h.inbox, queuedEvent{ev, fmt.Sprint(ev)})
		}
		return
	}
	w.execute(i, w.step(i, ev))
}

func (w *world) step(i int, ev ha.Event) []ha.Action {
	w.agentKeys[i] = ""
	ev = w.asSeenBy(i, ev)
	w.extendFromReceipt(i, ev)
	if in, ok := ev.(ha.Received); ok && w.variant == StaleHeartbeatAccepted && i != witnessIndex {
		if beat, ok := in.Message.(ha.Heartbeat); ok && beat.From == ids[1-i] {
			w.lastHeartbeat[i] = beat
		}
	}
	if i == witnessIndex {
		if w.variant == PingTargetAsTiebreaker {
			return gateway(ev)
		}
		if !w.exclusive[i] {
			w.witness, w.exclusive[i] = w.witness.Clone(), true
		}
		return w.witness.Step(w.host[i].now, ev)
	}
	if !w.exclusive[i] {
		w.core[i], w.exclusive[i] = w.core[i].Clone(), true
	}
	return w.core[i].Step(w.host[i].now, ev)
}

func (w *world) execute(i int, list []ha.Action) {
	h := &w.host[i]
	for _, a := range list {
		switch a := a.(type) {
		case ha.PersistGuestRecord, ha.PersistCluster, ha.EraseGuestRecord:
			if h.full {
				w.execute(i, w.step(i, ha.PersistFailed{Err: "full"}))
				return
			}
			w.save(i, a)
		case ha.Send:
			if to := indexOf(a.To); to >= 0 {
				w.checkDurable(i, a.Message)
				w.send(i, to, a.Message)
			}
		case ha.RenewLease:
			w.renew(i, a)
		case ha.TakeOver:
			w.takeOver(i, a)
		case ha.Fence:
			w.requestFence(i, a)
		case ha.GiveUpOwnership:
			g := guestIndex(a.Guest)
			if h.machine[g] = (machine{}); h.store[g].rec.Handed && !h.store[g].rec.Outdated { // the source's disks are the replica
				h.replica[g] = replica{complete: true, epoch: a.Epoch}
				w.queue = append(w.queue, delivery{i, ha.StandbyReplicaReport{Guest: a.Guest, Ready: true, Epoch: a.Epoch}})
			}
		case ha.OutputMayOpen:
			if g := guestIndex(a.Guest); h.machine[g].opening {
				w.openGate(i, g, a.Epoch)
			}
		case ha.ReplicaMarkedOutdated:
			w.openGate(i, guestIndex(a.Guest), a.Epoch)
			e := &w.engine[guestIndex(a.Guest)]
			if e.host == i && e.epoch == a.Epoch && e.detachRequested {
				e.detachRequested, e.detached = false, true
				w.host[1-i].replica[guestIndex(a.Guest)].outdated = true
			}
		}
	}
}

func (w *world) save(i int, a ha.Action) {
	h := &w.host[i]
	switch a := a.(type) {
	case ha.PersistGuestRecord:
		s := &h.store[guestIndex(a.Record.Guest)]
		if s.ok && s.rec.Epoch > a.Record.Epoch {
			w.violate("%s stores epoch %d over epoch %d", ids[i], a.Record.Epoch, s.rec.Epoch)
		}
		*s = slot{rec: a.Record, ok: true}
	case ha.PersistCluster:
		h.cluster = a.Cluster
	case ha.EraseGuestRecord:
		h.store[guestIndex(a.Guest)] = slot{}
	}
}

func (w *world) send(from, to int, m ha.Message) {
	switch w.link[from][to] {
	case linkUp:
		w.queue = append(w.queue, delivery{to, ha.Received{Message: m}})
	case linkHolds:
		if len(w.held) == maxHeld {
			w.held = w.held[1:]
		}
		w.held = append(w.held, envelope{from, to, m, fmt.Sprint(m)})
	}
}

// checkDurable checks that a message reports only state that its sender has stored.
func (w *world) checkDurable(i int, m ha.Message) {
	if w.variant == PingTargetAsTiebreaker && i == witnessIndex {
		return
	}
	h := &w.host[i]
	switch m := m.(type) {
	case ha.Heartbeat:
		for _, r := range m.Renewals {
			if s := h.store[guestIndex(r.Guest)].rec; s.Epoch != r.Epoch || s.Rev != r.Rev || s.Owner != ids[i] {
				w.violate("%s renews epoch %d revision %d, but stored %d, %d", ids[i], r.Epoch, r.Rev, s.Epoch, s.Rev)
			}
		}
	case ha.Ack:
		for _, g := range m.Grants {
			s := h.store[guestIndex(g.Guest)]
			if g.OK && s.ok && (s.rec.Epoch != g.Epoch || s.rec.Rev < g.Rev || s.rec.Promised > g.Epoch) {
				w.violate("%s acknowledges epoch %d, but stored epoch %d and promised %d", ids[i], g.Epoch, s.rec.Epoch, s.rec.Promised)
			}
		}
	case ha.OwnershipClaim:
		if s := h.store[guestIndex(m.Guest)].rec; s.Promised != m.Epoch {
			w.violate("%s claims epoch %d without a stored promise", ids[i], m.Epoch)
		}
	case ha.OwnershipClaimReply:
		if s := h.store[guestIndex(m.Guest)].rec; m.OK && (s.Epoch != m.Epoch || s.Owner == ids[i]) {
			w.violate("%s grants epoch %d, but stored epoch %d", ids[i], m.Epoch, s.Epoch)
		}
	}
}

// renew passes a deadline to the guard, or starts a guest that should be running.
func (w *world) renew(i int, a ha.RenewLease) {
	h, g := &w.host[i], guestIndex(a.Guest)
	m, rec := &h.machine[g], h.store[g].rec
	switch {
	case a.Deadline <= h.now:
		return
	case m.alive && m.epoch == a.Epoch:
		if a.Deadline > m.deadline || m.deadline == ha.Forever {
			m.deadline = a.Deadline
		}
	case rec.Run && !rec.Taking:
		*m = machine{alive: true, epoch: a.Epoch, deadline: a.Deadline}
		w.engine[g] = engine{host: i, epoch: a.Epoch}
	}
	w.checkExecution(g, a.Epoch, i)
	if a.Arm != 0 {
		w.queue = append(w.queue, delivery{i, ha.GuardEnforcesLease{Guest: a.Guest, EnforcementRequestID: a.Arm}})
	}
}

func (w *world) checkExecution(g int, epoch uint64, i int) {
	if epoch < w.topEpoch[g] && !w.isMute(i, g) {
		w.violate("%s runs %s at stale epoch %d after epoch %d began", ids[i], guests[g], epoch, w.topEpoch[g])
	}
	w.check()
}

func (w *world) takeOver(i int, a ha.TakeOver) {
	h, g := &w.host[i], guestIndex(a.Guest)
	r := &h.replica[g]
	if a.Epoch > w.topEpoch[g] && r.outdated {
		w.violate("%s becomes the owner of %s at epoch %d and loses acknowledged writes", ids[i], a.Guest, a.Epoch)
	}
	w.noteFastFailover(i, a)
	w.topEpoch[g] = max(w.topEpoch[g], a.Epoch)
	r.complete, r.lacksOutput = false, false
	h.machine[g] = machine{}
	if source := &w.host[1-i].replica[g]; source.epoch == a.Epoch && !a.SourceInSync { // the new owner writes without it
		source.outdated = true
	}
	if a.Deadline > h.now && a.Run {
		h.machine[g] = machine{alive: true, epoch: a.Epoch, deadline: a.Deadline}
		w.engine[g] = engine{host: i, epoch: a.Epoch}
		w.checkExecution(g, a.Epoch, i)
	}
	w.queue = append(w.queue, delivery{i, ha.TakeOverCompleted{Guest: a.Guest, Epoch: a.Epoch}})
}

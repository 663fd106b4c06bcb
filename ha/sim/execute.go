package sim

import (
	"time"

	"vmctl/ha"
)

// act executes one action of the lease state machine that does not write to the store.
func (h *host) act(a ha.Action) {
	w := h.w
	if w.scripted != nil {
		w.scripted.onAction(h, a)
	}
	switch a := a.(type) {
	case ha.Send:
		h.countMessage(a.Message)
		h.checkDurable(a.Message)
		if heartbeat, ok := a.Message.(ha.Heartbeat); ok && h.drilled != "" {
			a.Message = heartbeat.WithoutRenewals(func(r ha.GuestRecord) bool { return r.Guest == h.drilled })
		}
		for _, to := range w.hosts {
			if to.id == a.To {
				w.send(h, to, a.Message)
			}
		}
	case ha.RenewLease:
		if v := w.volume(a.Guest); v != nil {
			h.renew(v, a)
		} else if a.Arm != 0 { // the user removed the guest, but a failover revived it
			h.deliverSoon(ha.GuardEnforcesLease{Guest: a.Guest, EnforcementRequestID: a.Arm}, 50*time.Millisecond)
		}
	case ha.TakeOver:
		if w.removed[a.Guest] {
			w.violate("%s becomes the owner of %s, although every voter knows that it was removed", h.id, a.Guest)
		}
		if v := w.volume(a.Guest); v != nil {
			h.takeOver(v, a)
		}
	case ha.GiveUpOwnership:
		if v := w.volume(a.Guest); v != nil {
			w.stats.Yields++
			h.killGuest(v)
			v.keepSourceCopy(h)
		}
	case ha.ReplicaMarkedOutdated:
		if v := w.volume(a.Guest); v != nil {
			w.stats.Detached++
			v.onDetached(h, a.Epoch)
		}
	case ha.OutputMayOpen:
		if v := w.volume(a.Guest); v != nil {
			v.onMayOpen(h, a)
		}
	case ha.ReplicaMarkedInSync:
		w.stats.Attached++
	case ha.GuestRemoved:
		if v := w.volume(a.Guest); v != nil {
			v.replica[h.index] = replica{}
		}
	case ha.Fence:
		h.fence(a)
	case ha.Reply:
		w.onReply(h, a)
	}
}

func (h *host) countMessage(m ha.Message) {
	switch m := m.(type) {
	case ha.OwnershipClaim:
		h.w.stats.Claims++
	case ha.OwnershipClaimReply:
		if !m.OK {
			h.w.stats.Refusals++
		}
	}
}

// renew passes a deadline to the guard, or starts a guest that should be running.
func (h *host) renew(v *volume, a ha.RenewLease) {
	w := h.w
	if !w.healed && w.chance(0.01) {
		return // simulate a lost message to the guard
	}
	m := &h.machine[v.index]
	rec := h.records[v.id]
	switch {
	case a.Deadline <= h.local():
		return
	case m.stopped > 0:
		return // a stopped guard receives nothing
	case m.alive && m.epoch == a.Epoch:
		if a.Deadline > m.deadline || m.deadline == ha.Forever || a.Arm != 0 {
			if !h.executes(v.index) {
				w.stats.Freezes++
			}
			m.deadline = a.Deadline
			v.checkExecution(h, a.Epoch)
		}
	case rec.Run && !rec.Taking && v.wantRunning:
		v.start(h, a.Epoch, a.Deadline)
	}
	if a.Arm != 0 {
		h.deliverSoon(ha.GuardEnforcesLease{Guest: a.Guest, EnforcementRequestID: a.Arm}, 50*time.Millisecond)
	}
}

// takeOver resumes the guest from its last checkpoint, or boots it from its disks if there is no
// checkpoint.
func (h *host) takeOver(v *volume, a ha.TakeOver) {
	w := h.w
	w.stats.TakeOvers++
	if w.scripted != nil {
		w.scripted.takeOver(h, v, a)
		return
	}
	if v.shared != nil {
		v.takeOverShared(h, a)
		return
	}
	h.deliverSoon(ha.TakeOverCompleted{Guest: a.Guest, Epoch: a.Epoch}, 300*time.Millisecond)
	if m := &h.machine[v.index]; m.alive && m.epoch == a.Epoch {
		return // a restarted agent found the guest running
	}
	h.killGuest(v)
	v.noteTakeOver(h, a)
	m, resumed := v.promoteReplica(h, a)
	if a.Deadline <= h.local() || !a.Run || !v.wantRunning {
		return
	}
	if !resumed {
		v.start(h, a.Epoch, a.Deadline)
		return
	}
	v.resumeEngine(h, a)
	m.alive, m.epoch, m.deadline = true, a.Epoch, a.Deadline
	h.machine[v.index] = m
	v.checkExecution(h, a.Epoch)
}

// deliverSoon delivers a local event after a random delay, unless the agent exits first.
func (h *host) deliverSoon(ev ha.Event, within time.Duration) {
	life := h.agentGen
	h.w.after(h.w.between(0, within), func() {
		if h.agentGen == life {
			h.deliver(ev)
		}
	})
}

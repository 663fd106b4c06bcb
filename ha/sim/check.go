package sim

import "vmctl/ha"

// check runs after every event and checks that no guest runs on both nodes, unless one copy is mute.
func (w *world) check() {
	a, b := w.hosts[0], w.hosts[1]
	for i := range w.guests {
		if a.machine[i].alive && b.machine[i].alive && a.executes(i) && b.executes(i) && !w.guests[i].isMute(a) && !w.guests[i].isMute(b) {
			w.guests[i].reportSplitBrain(a, b)
		}
	}
}

func (v *volume) reportSplitBrain(h, other *host) {
	v.w.violate("split brain: %s runs on %s (epoch %d) and on %s (epoch %d)", v.id,
		h.id, h.machine[v.index].epoch, other.id, other.machine[v.index].epoch)
}

// checkExecution checks the invariants that must hold whenever a guest starts running or its lease
// is extended.
func (v *volume) checkExecution(h *host, epoch uint64) {
	if other := v.w.hosts[1-h.index]; other.executes(v.index) && !v.isMute(h) && !v.isMute(other) {
		v.reportSplitBrain(h, other)
	}
	if owner, ok := v.owners[epoch]; ok && owner != h.id {
		v.w.violate("the owner of epoch %d of %s was %s and is now %s", epoch, v.id, owner, h.id)
	}
	v.owners[epoch] = h.id
	if epoch < v.topEpoch && !v.revived && !v.isMute(h) {
		v.w.violate("%s runs %s at stale epoch %d after epoch %d began", h.id, v.id, epoch, v.topEpoch)
	}
}

// checkTakeOver checks that an automatic failover or a switchover loses no acknowledged write and
// does not use an outdated replica.
func (v *volume) checkTakeOver(h *host, epoch uint64) {
	r, e := &v.replica[h.index], &v.engine
	switch {
	case r.corrupt:
		v.w.violate("%s became the owner of %s at epoch %d with a copy of a failed disk", h.id, v.id, epoch)
	case v.manual:
	case r.version != v.acked:
		v.w.violate("%s became the owner of %s at epoch %d with version %d, but %d was acknowledged", h.id, v.id, epoch, r.version, v.acked)
	case e.host != nil && e.host != h && e.epoch+1 == epoch && e.detached:
		v.w.violate("%s became the owner of %s at epoch %d with a replica that was outdated", h.id, v.id, epoch)
	}
}

func (v *volume) checkRestart(h *host, epoch uint64) {
	if r := v.replica[h.index]; !v.manual && !r.complete {
		v.w.violate("%s starts %s at epoch %d from inconsistent disk images", h.id, v.id, epoch)
	}
}

// checkResume checks the checkpoint that a guest resumes from. It must be complete, its memory must
// match the disks, and it must belong to the guest's current boot. It must not be older than the
// last checkpoint acknowledged to the owner, or than the output that clients have seen.
func (v *volume) checkResume(h *host, epoch uint64, c checkpoint) {
	r := &v.replica[h.index]
	switch {
	case !c.complete:
		v.w.violate("%s resumes %s from a checkpoint that is not complete: %+v", h.id, v.id, c)
	case r.version != c.ram:
		v.w.violate("%s resumes %s with the memory of write %d and the disks of write %d", h.id, v.id, c.ram, r.version)
	case v.manual:
	case v.engine.epoch+1 == epoch && v.engine.host != h && (c.epoch != v.engine.epoch || c.number < v.engine.lastAcked):
		v.w.violate("%s resumes %s from checkpoint %+v, but number %d was acknowledged", h.id, v.id, c, v.engine.lastAcked)
	case c.ram < v.released:
		v.w.violate("%s resumes %s at write %d, but clients have seen the output of write %d", h.id, v.id, c.ram, v.released)
	case c.boot != v.currentBoot:
		v.w.violate("%s resumes %s from an invalidated checkpoint: it is from boot %d, and the current boot is %d", h.id, v.id, c.boot, v.currentBoot)
	}
}

// checkDurable checks that a message reports only state that its sender has stored.
func (h *host) checkDurable(m ha.Message) {
	lenient := h.w.opt.OnNewLeaseCore != nil
	switch m := m.(type) {
	case ha.Heartbeat:
		for i := range m.Renewals {
			r := &m.Renewals[i]
			if s := h.records[r.Guest]; s.Epoch != r.Epoch || s.Rev != r.Rev || s.Owner != h.id {
				h.w.violate("%s renews %+v but stored %+v", h.id, *r, s)
			}
		}
	case ha.Ack:
		for i := range m.Grants {
			g := &m.Grants[i]
			if !g.OK {
				continue
			}
			s, known := h.records[g.Guest]
			if known && (s.Epoch != g.Epoch || s.Rev < g.Rev || (s.Promised > g.Epoch && !lenient)) {
				h.w.violate("%s acknowledges %+v but stored %+v", h.id, *g, s)
			}
		}
	case ha.OwnershipClaim:
		if s := h.records[m.Guest]; s.Promised != m.Epoch && !lenient {
			h.w.violate("%s claims %+v but stored %+v", h.id, m, s)
		}
	case ha.OwnershipClaimReply:
		if s := h.records[m.Guest]; m.OK && (s.Epoch != m.Epoch || s.Owner == h.id) {
			h.w.violate("%s grants %+v but stored %+v", h.id, m, s)
		}
	}
}

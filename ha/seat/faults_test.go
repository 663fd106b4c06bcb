package seat

import (
	"slices"

	"vmctl/ha"
)

func (w *world) isolate(h *host, cut bool) {
	for j := range w.hosts {
		w.cut[h.index][j], w.cut[j][h.index] = cut, cut
	}
}

// place tells every host that takes itself for the guest's owner to move the replica.
func (w *world) place(g *guest, partner *host) {
	for _, h := range w.hosts {
		if s, ok := w.owned(h, g); ok && h != partner {
			w.addPair(h, partner)
			goal := &h.guests[g.uuid].goal
			if goal.Partner = partner.name; !w.registryDown && s.Partner != partner.name {
				g.reserved = max(g.reserved, s.ID.Number+1)
				g.everReserved, goal.Reserved = max(g.everReserved, g.reserved), g.reserved
			}
		}
	}
}

func (w *world) switchOver(h *host, g *guest) {
	if s, ok := w.owned(h, g); ok && !s.Record.Outdated && w.runs(h, g) {
		h.guests[g.uuid].alive = false
		w.step(h, w.host(s.Partner), ha.Switchover{Guest: s.Record.Guest})
	}
}

func (w *world) remove(h *host, g *guest) {
	if s, ok := w.owned(h, g); ok {
		g.removing, h.guests[g.uuid].alive = true, false
		w.step(h, w.host(s.Partner), ha.RemoveGuest{Guest: s.Record.Guest})
	}
}

// promote plays an operator who tells the truth about the hosts that are off, and may expel them.
func (w *world) promote(h *host, g *guest, expel bool) (accepted bool) {
	if h.node == nil || len(h.storeFaults) > 0 || g.removing {
		return false
	}
	s, live := h.node.Current(g.uuid)
	if !live || s.Record.Owner == h.name || w.host(s.Partner).powered || w.host(s.Partner).records[h.index][s.Record.Guest].Epoch > s.Record.Epoch {
		return false
	}
	survey := Survey{Newest: map[ha.NodeID]uint64{}}
	if !w.registryDown {
		survey.Reserved = &g.reserved
	}
	for _, other := range w.hosts {
		if other.powered || !expel {
			survey.Members = append(survey.Members, other.name)
		}
		if !other.powered {
			survey.Off = append(survey.Off, other.name)
		} else if w.connected(h, other) {
			survey.Newest[other.name] = other.node.Newest(g.uuid)
		}
	}
	out := h.node.Promote(w.now(h), ha.Promote{ID: 1, Guest: s.Record.Guest, ConfirmPeerOff: true, AcceptOutdated: true}, survey)
	accepted = !slices.ContainsFunc(out.Actions, func(a Action) bool { reply, _ := a.Action.(ha.Reply); return reply.Code != ha.OK })
	if accepted {
		w.counts["promotions"]++
		g.promotedAt = s.Record.Epoch + 1
		misled := g.reserved < g.everReserved // see the limits in DESIGN.md
		for _, name := range survey.Off {
			w.host(name).heldOff, w.host(name).lost = true, w.host(name).lost || expel || misled
		}
		w.packets = slices.DeleteFunc(w.packets, func(p packet) bool { return w.hosts[p.from].heldOff })
	}
	w.execute(h, out)
	return accepted
}

func (w *world) injectFault() {
	h, other, g := w.hosts[w.IntN(hostCount)], w.hosts[w.IntN(hostCount)], w.guests[w.IntN(len(w.guests))]
	kind := w.IntN(40)
	if w.trace != nil {
		w.trace("%d: fault %d with %s, %s and %s", w.ticks, kind, h.name, other.name, g.uuid)
	}
	switch {
	case kind < 1:
		w.powerOff(h)
	case kind < 2:
		h.node = nil
	case kind < 3 && h.node != nil:
		h.node = nil
		w.start(h)
	case kind < 12:
		w.start(h)
	case kind < 13:
		w.cut[h.index][other.index] = true
	case kind < 14:
		w.cut[h.index][other.index], w.cut[other.index][h.index] = true, true
	case kind < 19:
		w.isolate(h, kind == 14)
	case kind < 20:
		clear(w.delay[:])
		w.delay[h.index][other.index] = w.IntN(6 * seconds)
	case kind < 22:
		h.storeFaults, h.faultChange = nil, kind == 20
		for range 1 + w.IntN(3) {
			h.storeFaults = append(h.storeFaults, storeFault(w.IntN(int(crashAfterWrite)+1)))
		}
	case kind < 23:
		w.setThirdVote(h, other, w.hosts[w.IntN(hostCount)])
	case kind < 24:
		w.registryDown = w.IntN(3) == 0
	case kind < 25:
		g.reserved = w.Uint64N(g.reserved + 1)
	case kind < 26 && w.IntN(5) == 0:
		w.remove(h, g)
	case kind < 28 && h.node != nil: // the guest's record arrives, however late
		w.execute(h, h.node.Supersede(w.now(h), ID{g.uuid, w.Uint64N(g.left + 1)}))
	case kind < 34:
		w.place(g, other)
	default:
		w.switchOver(h, g)
	}
}

// play runs a minute of random faults. Every fourth schedule has an operator who promotes guests.
func (w *world) play(seed uint64) (violation string) {
	w.lossy = true
	for w.ticks < 62*seconds && w.violation == "" {
		if w.IntN(2) == 0 {
			w.injectFault()
		}
		if seed%4 == 0 {
			w.promote(w.hosts[w.IntN(hostCount)], w.guests[w.IntN(len(w.guests))], w.IntN(20) == 0)
		}
		w.run(1)
	}
	return w.settle()
}

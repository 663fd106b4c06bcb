package seat

import (
	"testing"

	"vmctl/ha"
)

const mutantGateOpensUnanswered mutant = "open the gate without the core's permission"

// newFastWorld returns a cluster whose guests are gated for fast failover.
func newFastWorld(seed uint64, guests int, m mutant) *world {
	return newWorldAt(ha.LevelFT, seed, guests, m)
}

// probe reports a partner's kernel as silent if it is, and at other times too while the network is lossy.
func (w *world) probe(h, partner *host) {
	isSilent := !partner.powered || w.cut[h.index][partner.index] || w.cut[partner.index][h.index]
	if isSilent || w.lossy && w.IntN(4) == 0 {
		w.step(h, partner, ha.PeerKernelSilent{For: ha.FastFailoverSilence})
	}
}

// serveGate closes the gate of a guest that is in sync, and asks to open it when the level is no longer ft.
func (w *world) serveGate(h *host, s Seat, inSync bool) {
	local := h.guests[s.ID.UUID]
	event := ha.OutputGated{Guest: s.Record.Guest, Epoch: s.Record.Epoch, Gated: s.Record.Level == ha.LevelFT}
	switch {
	case event.Gated && inSync:
		local.gated = true
	case event.Gated || !local.gated:
		return
	case w.mutant == mutantGateOpensUnanswered:
		w.openGate(h, s.ID.UUID)
	}
	w.step(h, w.host(s.Partner), event)
}

func (w *world) openGate(h *host, uuid string) {
	w.require(!w.isMute(h, w.guest(uuid)), "a replaced copy opens its gate")
	h.guests[uuid].gated = false
}

// isMute reports whether the copy on h was replaced in a fast failover and cannot be heard.
func (w *world) isMute(h *host, g *guest) bool {
	local := h.guests[g.uuid]
	return local.alive && local.gated && local.epoch < g.fastEpoch
}

func TestFastFailoverSchedules(t *testing.T) {
	count := max(*schedules/4, 1)
	if total := checkSchedules(t, newFastWorld, *firstSeed, count); count >= 50 && total["mute copies"] < 5 {
		t.Errorf("the schedules cover too little: %v", total)
	}
}

// An owner that is cut off begins a change of pair, which opens the gate, just as its standby takes over.
func TestChangeOfPairBesideAFastFailover(t *testing.T) {
	const heard = "a replaced copy opens its gate"
	for m, want := range map[mutant]string{"": "", mutantGateOpensUnanswered: heard, mutantNoWait: heard} {
		w := newFastWorld(0, 1, m)
		w.isolate(w.hosts[0], true)
		w.run(1)
		w.place(w.guests[0], w.hosts[2])
		if w.run(seconds); w.settle() != want {
			t.Errorf("mutant %q: violation %q", m, w.violation)
		}
	}
}

// The guest changes its pair beside its mute copy, and then fails over in the new pair.
func TestTwoFastFailoversInTurn(t *testing.T) {
	w := newFastWorld(0, 1, "")
	g := w.guests[0]
	for i := range 2 {
		w.isolate(w.hosts[i], true)
		if w.run(2); !w.runs(w.hosts[i+1], g) || !w.runs(w.hosts[i], g) {
			t.Fatalf("the guest does not fail over from host %d before its lease ends: %s", i, w.violation)
		}
		w.place(g, w.hosts[2-2*i])
		w.run(changeTicks)
		w.isolate(w.hosts[i], false)
		w.run(4 * seconds)
	}
	if w.settle() != "" {
		t.Error(w.violation)
	}
}

package sim

import (
	"fmt"
	"strings"
	"time"

	"vmctl/ha"
)

// FastOptionsForSeed is like OptionsForSeed, for schedules with fast failover. Every eighth has component faults.
func FastOptionsForSeed(seed uint64) Options {
	opt := OptionsForSeed(seed)
	opt.FastFailover, opt.ComponentFaults, opt.Mode = true, seed%8 == 2, ha.ModeWitness
	if seed%5 == 0 {
		opt.Mode = ha.ModePreferredNode
	}
	return opt
}

// probe plays a node's prober, whose last answer from the peer's kernel arrived at the time answered.
func (h *host) probe(agentGen uint64, answered int64) {
	if h.agentGen != agentGen {
		return
	}
	w, peer, next := h.w, h.w.hosts[1-h.index], ha.KernelProbeInterval
	isCut := w.net.links[h.index][peer.index].cut > 0 || w.net.links[peer.index][h.index].cut > 0
	switch silence := time.Duration(w.now - answered); {
	case !h.running() || peer.power && peer.suspended <= 0 && !isCut && h.falseSilences <= 0:
		if answered = w.now; silence > ha.KernelSilenceReport && w.chance(0.9) {
			h.deliver(ha.PeerKernelSilent{})
		}
	case silence >= ha.KernelSilenceReport:
		h.deliver(ha.PeerKernelSilent{For: silence})
		for _, v := range w.guests {
			if silence >= ha.FastFailoverSilence && h.running() && !v.patient {
				v.giveUpStandby(h)
			}
		}
		if silence > 3*ha.FastFailoverSilence { // fewer reports are enough to keep the silence valid, and save time
			next = ha.FastFailoverSilence - ha.KernelProbeInterval
		}
	}
	w.after(int64(next), func() { h.probe(agentGen, answered) })
}

// fastRace returns faults that provoke a race around a fast failover. After a calm period, in which the gate closes,
// a few faults make the voters' records differ, and then the standby loses contact with the owner.
func (w *world) fastRace(at time.Duration) (list []Fault) {
	a := w.rng.IntN(nodes)
	b, witness := 1-a, nodes
	brief := func() time.Duration { return time.Duration(w.between(time.Millisecond, 400*time.Millisecond)) }
	at += time.Second
	if w.chance(0.4) { // the owner reaches the witness again while the claim is on its way
		list = append(list,
			Fault{At: at, Kind: LaggyLink, Where: b, Other: witness, For: 300*time.Millisecond + brief()},
			Fault{At: at, Kind: CutLink, Where: a, Other: b, For: 300*time.Millisecond + brief()},
			Fault{At: at, Kind: CutLink, Where: a, Other: witness, For: 2*ha.FastFailoverSilence + brief()/4})
		at += brief()
	}
	for range 1 + w.rng.IntN(4) {
		menu := []Fault{
			{Kind: BypassGate, Other: w.rng.IntN(len(w.guests)), For: 5 * brief()},
			{Kind: BypassGate, Other: w.rng.IntN(len(w.guests)), For: brief()},
			{Kind: CutLink, Where: a, Other: witness, For: 5 * brief()},
			{Kind: CutLink, Where: a, Other: b, For: 2 * brief()},
			{Kind: CrashAgent, Where: []int{a, a, b, witness}[w.rng.IntN(4)], For: brief() / 10},
			{Kind: DuplicateLink, Where: a, Other: []int{b, witness}[w.rng.IntN(2)], For: 2 * brief()},
			{Kind: DuplicateLink, Where: b, Other: witness, For: 2 * brief()},
			{Kind: FalseSilence, Where: b, For: 5 * brief()},
		}
		f := menu[w.rng.IntN(len(menu))]
		f.At, at = at, at+brief()/2
		list = append(list, f)
	}
	return append(list, Fault{At: at, Kind: []FaultKind{Isolate, Isolate, PauseAgent, PowerOff}[w.rng.IntN(4)], Where: a, For: 5 * brief()})
}

// fastFailoverProblem describes why a guest that should be ready for a fast failover is not, or returns "".
func (v *volume) fastFailoverProblem() string {
	h := v.activeHost()
	if !v.w.opt.FastFailover || h == nil || v.level != ha.LevelFT {
		return ""
	}
	g := h.core.(*ha.LeaseCore).StatusForGuest(v.id).Guests[0]
	if g.FastFailoverObstacle == "" || g.Arbiter == "" || g.Arbiter == ha.FencingTiebreakerID || strings.Contains(g.FastFailoverObstacle, "false alarm") {
		return ""
	}
	return fmt.Sprintf("%s cannot fail over fast: %s\n%s", v.id, g.FastFailoverObstacle, v.w.dump())
}

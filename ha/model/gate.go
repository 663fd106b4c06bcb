package model

import (
	"slices"

	"vmctl/ha"
)

// This file models fast failover: the gate of an ft guest.

// isMute reports whether the copy on host i was replaced in a fast failover and cannot be heard. Only such a copy may
// execute beside its successor.
func (w *world) isMute(i, g int) bool {
	m := w.host[i].machine[g]
	return m.gated && m.epoch+1 == w.fastEpoch[g]
}

// closeGate closes the gate, commits a checkpoint under it and reports that, if replication is possible.
func (w *world) closeGate(g int) {
	e := w.engine[g]
	if h := &w.host[e.host]; w.fastFailover && w.isServing(g) && e.attached && w.canReplicate(g) {
		h.machine[g].gated, h.machine[g].opening = true, false
		w.host[1-e.host].replica[g].lacksOutput = false
		w.feed(e.host, ha.OutputGated{Guest: guests[g], Epoch: e.epoch, Gated: true})
	}
}

func (w *world) askToOpenGate(i, g int) {
	m := &w.host[i].machine[g]
	m.opening = true
	w.feed(i, ha.OutputGated{Guest: guests[g], Epoch: m.epoch})
	if w.variant == GateOpensUnanswered {
		w.openGate(i, g, m.epoch)
	}
}

func (w *world) openGate(i, g int, epoch uint64) {
	m := &w.host[i].machine[g]
	if !m.gated || m.epoch != epoch {
		return
	}
	m.gated, m.opening = false, false
	w.host[1-i].replica[g].lacksOutput = true
	if epoch < w.topEpoch[g] {
		w.violate("%s opens the gate of %s at epoch %d after epoch %d began", ids[i], guests[g], epoch, w.topEpoch[g])
	}
}

// noteFastFailover checks that a fast failover rolls back no output.
func (w *world) noteFastFailover(i int, a ha.TakeOver) {
	g := guestIndex(a.Guest)
	if a.Epoch <= w.topEpoch[g] || !a.Fast {
		return
	}
	w.fastEpoch[g] = a.Epoch
	if w.host[i].replica[g].lacksOutput {
		w.violate("%s takes %s over fast and rolls back output that has left", ids[i], a.Guest)
	}
}

func withGated(m ha.Heartbeat, gated bool) ha.Heartbeat {
	m.Renewals = slices.Clone(m.Renewals)
	for i := range m.Renewals {
		m.Renewals[i].Gated = gated
	}
	return m
}

// asSeenBy returns an event as the agent of host i understands it.
func (w *world) asSeenBy(i int, ev ha.Event) ha.Event {
	in, _ := ev.(ha.Received)
	if beat, ok := in.Message.(ha.Heartbeat); ok && w.variant == WitnessAssumesGate && i == witnessIndex {
		return ha.Received{Message: withGated(beat, true)}
	}
	return ev
}

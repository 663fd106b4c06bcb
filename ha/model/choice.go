package model

import (
	"fmt"
	"slices"

	"vmctl/ha"
)

// TransitionKind says what happens in a transition of the model: time passes, a message arrives, a
// fault occurs, and so on.
type TransitionKind uint8

// Kinds of transition. In the comments below, A and B are the operands of the transition: indexes
// of hosts, guests or delayed messages. The kinds from CutLink onwards are faults and operator actions,
// whose number on a path is limited.
const (
	PassSecond        TransitionKind = iota // one second passes on every clock
	UnreplicatedWrite                       // guest A makes a write that cannot be replicated
	RestoreLink                             // restore the link between A and B, both ways
	Deliver                                 // deliver the delayed message with index A
	Start                                   // power on host A and start its agent
	Resume                                  // resume the paused agent or suspended host A
	FreeDiskSpace                           // the store of A has free space again
	FenceExecute                            // the fence request of A powers off the other node
	FenceConfirm                            // the device confirms to A that the other node is off
	ReportSilence                           // the prober of A reports that the peer's kernel is silent, whether or not it is
	CutLink                                 // cut the link between A and B, both ways
	Isolate                                 // cut all links of A
	CutOneWay                               // cut the link from A to B
	DelayMessages                           // delay the messages from host A to host B until a Deliver
	Duplicate                               // deliver the delayed message with index A and keep a copy
	Crash                                   // crash the agent of A
	Restart                                 // restart the agent of A immediately
	PowerOff                                // power off host A
	Pause                                   // pause the agent of A
	Suspend                                 // suspend host A
	FillStore                               // fill the store of A
	Drift                                   // switch the clocks to rates[A]
	Switchover                              // switch guest A over to the peer
	SetMode                                 // add (A=1) or remove (A=0) the witness
	SetLease                                // set the lease length to leaseLengths[A]; only if the search's FaultKinds list includes it
	FenceFail                               // the device reports failure to A, but may still power the node off
	OpenGate                                // the agent of A asks to open the gate of guest B
)

var kindNames = [...]string{
	"one second passes", "unreplicated write to %s", "restore the link between %s and %s", "deliver delayed %s",
	"%s starts", "%s resumes", "the store of %s has free space again",
	"fence operation of %s powers off the peer", "%s receives the fence confirmation", "%s finds the peer's kernel silent",
	"cut the link between %s and %s", "isolate %s", "drop messages from %s to %s",
	"delay messages from %s to %s", "deliver a duplicate of delayed %s", "the agent of %s crashes", "the agent of %s is restarted",
	"%s loses power", "the agent of %s is paused", "%s is suspended", "the store of %s is full", "set the clock rates to %s",
	"switchover of %s", "set the mode to %s", "set the lease length to %s", "fence operation of %s fails",
	"%s asks to open the gate of %s",
}

// Transition is one transition from a state of the model. The meaning of its operands A and B depends
// on Kind.
type Transition struct {
	Kind TransitionKind
	A, B uint8
}

// describe returns a description of a transition from the current state.
func (w *world) describe(c Transition) string {
	text := kindNames[c.Kind]
	switch c.Kind {
	case PassSecond:
		return text
	case UnreplicatedWrite, Switchover:
		return fmt.Sprintf(text, guests[c.A])
	case Deliver, Duplicate:
		e := w.held[c.A]
		return fmt.Sprintf(text, fmt.Sprintf("%T from %s to %s", e.message, ids[e.from], ids[e.to]))
	case OpenGate:
		return fmt.Sprintf(text, ids[c.A], guests[c.B])
	case Drift:
		return fmt.Sprintf(text, fmt.Sprint(rates[c.A]))
	case SetMode:
		return fmt.Sprintf(text, []ha.TiebreakerMode{ha.ModeNone, ha.ModeWitness}[c.A])
	case SetLease:
		return fmt.Sprintf(text, leaseLengths[c.A])
	case RestoreLink, CutLink, CutOneWay, DelayMessages:
		return fmt.Sprintf(text, ids[c.A], ids[c.B])
	}
	return fmt.Sprintf(text, ids[c.A])
}

// choices returns the transitions that the model checker can take from this state, in a fixed
// order. In the initial state it returns only faults, because a healthy cluster just repeats
// itself.
func (w *world) choices(b SearchBounds) []Transition {
	if w.faults == 0 {
		return w.appendFaults(nil, b.FaultKinds)
	}
	list := append(make([]Transition, 0, 40), Transition{Kind: PassSecond})
	add := func(k TransitionKind, a, b int) { list = append(list, Transition{k, uint8(a), uint8(b)}) }
	for g := range w.guestCount {
		if w.mayWrite(g) {
			add(UnreplicatedWrite, g, 0)
		}
	}
	for i := range w.held {
		add(Deliver, i, 0)
	}
	for i := range hosts {
		h := &w.host[i]
		switch {
		case !h.agent:
			add(Start, i, 0)
		case h.paused || h.suspended:
			add(Resume, i, 0)
		}
		if h.full {
			add(FreeDiskSpace, i, 0)
		}
		for j := i + 1; j < hosts; j++ {
			if w.link[i][j] != linkUp || w.link[j][i] != linkUp {
				add(RestoreLink, i, j)
			}
		}
	}
	for i := range nodes {
		if w.fastFailover && w.agentRuns(i) && w.isStandby(i) {
			add(ReportSilence, i, 0)
		}
	}
	for i, s := range w.fences {
		if s.id != 0 && !s.executed || s.stray {
			add(FenceExecute, i, 0)
		}
		if s.id != 0 && (s.executed || w.variant == UnconfirmedFence) {
			add(FenceConfirm, i, 0)
		}
	}
	if w.faults < b.Faults {
		return w.appendFaults(list, b.FaultKinds)
	}
	return list
}

// appendFaults appends to list the faults that can occur in this state. A non-nil only argument
// restricts them to the listed kinds.
func (w *world) appendFaults(list []Transition, only []TransitionKind) []Transition {
	add := func(k TransitionKind, a, b int) {
		if only == nil || slices.Contains(only, k) {
			list = append(list, Transition{k, uint8(a), uint8(b)})
		}
	}
	for i := range w.hostCount() {
		for j := i + 1; j < w.hostCount(); j++ {
			if w.link[i][j] != linkCut || w.link[j][i] != linkCut {
				add(CutLink, i, j)
			}
		}
		add(Isolate, i, 0)
		for j := range w.hostCount() {
			if i != j && w.link[i][j] == linkUp {
				add(CutOneWay, i, j)
				add(DelayMessages, i, j)
			}
		}
		if w.agentRuns(i) {
			add(Crash, i, 0)
			add(Restart, i, 0)
			add(Pause, i, 0)
			for g, m := range w.host[i].machine {
				if m.gated && !m.opening {
					add(OpenGate, i, g)
				}
			}
			if i != witnessIndex {
				add(PowerOff, i, 0)
				add(Suspend, i, 0)
			}
			if !w.host[i].full {
				add(FillStore, i, 0)
			}
		}
	}
	for i := range w.held {
		add(Duplicate, i, 0)
	}
	for r := range rates {
		if r != w.rate {
			add(Drift, r, 0)
		}
	}
	for g := range w.guestCount {
		if w.maySwitchOver(g) {
			add(Switchover, g, 0)
		}
	}
	for i, s := range w.fences {
		if s.id != 0 && !s.executed {
			add(FenceFail, i, 0)
		}
	}
	if slices.Contains(only, SetLease) && w.agentRuns(0) {
		for n := range leaseLengths {
			if w.host[0].cluster.Lease != leaseLengths[n] {
				add(SetLease, n, 0)
			}
		}
	}
	if w.variant == "" && w.mode == ha.ModeWitness && w.agentRuns(0) {
		if w.host[0].cluster.Mode == ha.ModeWitness {
			add(SetMode, 0, 0)
		} else {
			add(SetMode, 1, 0)
		}
	}
	return list
}

// linked reports whether both agents are running and data flows both ways between the nodes.
func (w *world) linked() bool {
	return w.agentRuns(0) && w.agentRuns(1) && w.link[0][1] == linkUp && w.link[1][0] == linkUp
}

// isStandby reports whether node i has stored that its peer owns a guest.
func (w *world) isStandby(i int) bool {
	return slices.ContainsFunc(w.host[i].store[:], func(s slot) bool { return s.ok && s.rec.Owner != ids[i] })
}

func (w *world) isServing(g int) bool {
	e := w.engine[g]
	m := w.host[e.host].machine[g]
	return w.agentRuns(e.host) && m.alive && m.epoch == e.epoch && w.executes(e.host, g)
}

func (w *world) canReplicate(g int) bool {
	e := w.engine[g]
	s := w.host[1-e.host].store[g]
	return w.linked() && s.ok && s.rec.Epoch == e.epoch && s.rec.Owner == ids[e.host] && s.rec.Promised == 0 && !s.rec.Gone
}

func (w *world) mayWrite(g int) bool {
	e := w.engine[g]
	return w.isServing(g) && !e.detachRequested && !e.detached && !(e.attached && w.canReplicate(g))
}

func (w *world) maySwitchOver(g int) bool {
	return w.isServing(g) && w.engine[g].attached && w.canReplicate(g)
}

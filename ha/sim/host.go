package sim

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
)

// stepper is the state machine of a node or of a witness.
type stepper interface {
	Step(ha.Time, ha.Event) []ha.Action
}

// host is a machine with a clock, a store and an agent.
type host struct {
	w           *world
	index       int
	id          ha.NodeID
	offset      int64 // offset of the local clock
	ppm         int64 // drift of the local clock
	stale       int   // active faults that make the agent's clock readings late
	power       bool
	drilled     ha.GuestID // its heartbeats lack this guest
	keptOff     bool       // an operator keeps the host powered off
	boots       int
	suspended   int
	woken       ha.Time // local time of the last wake-up
	agent       bool
	paused      int
	busy        bool   // the agent is blocked on a slow store
	agentGen    uint64 // changes whenever the agent process starts or exits
	boot        uint64 // number of starts of the agent; survives a power loss
	records     map[ha.GuestID]ha.GuestRecord
	cluster     ha.ClusterConfig
	storeFaults int     // active faults that make the store fail
	full        int     // active faults that fill the store
	fenceFaults int     // active faults of the device that fences this host
	slow        float64 // probability that a durable action is slow
	rollback    *diskState
	core        stepper
	inbox       []ha.Event
	machine     []machine // indexed by guest
	components

	falseSilences int // active faults that make the prober report a silent peer
}

func (h *host) running() bool { return h.power && h.agent && h.paused <= 0 && h.suspended <= 0 }

func (h *host) name() ha.NodeID {
	if h == nil {
		return "no host"
	}
	return h.id
}

func (h *host) isWitness() bool { return h.index >= nodes }

func (h *host) startAgent() {
	if !h.power || h.agent {
		return
	}
	h.agent, h.busy, h.inbox = true, false, nil
	h.agentGen++
	h.boot++
	w := h.w
	w.logf("%s agent starts, incarnation %d", h.id, h.boot)
	if err := h.newStepper(); err != nil {
		w.violate("%v", err)
		return
	}
	h.uplink, h.uplinks = scheduler.UplinkHistory{}, nil
	h.killSwitchedOver()
	h.tick(h.agentGen)
	if w.opt.FastFailover && !h.isWitness() {
		h.probe(h.agentGen, w.now)
	}
	for _, v := range w.guests {
		v.agentStarted(h)
	}
}

// killSwitchedOver kills the guests whose switchover the previous agent stored but did not execute.
// It must precede the first heartbeat, on which the peer starts them without waiting for a lease to expire.
func (h *host) killSwitchedOver() {
	for _, v := range h.w.guests {
		if h.records[v.id].Handed && !h.w.opt.InjectedViolations.QEMUSurvivesSwitchover {
			h.killGuest(v)
		}
	}
}

// newStepper creates the host's state machine, as a node or as a witness, from its stored state.
func (h *host) newStepper() error {
	w := h.w
	if h.isWitness() && w.opt.InjectedViolations.ForgetfulVoter {
		h.records = map[ha.GuestID]ha.GuestRecord{}
	}
	records := slices.SortedFunc(maps.Values(h.records), func(a, b ha.GuestRecord) int {
		return cmp.Compare(a.Guest, b.Guest)
	})
	if h.isWitness() {
		core, err := ha.NewWitness(ha.WitnessSetup{Self: h.id, StartCount: h.boot, Timing: w.timing, Start: h.readClock(), Records: records})
		if err != nil {
			return err
		}
		if w.opt.OnNewWitness != nil {
			w.opt.OnNewWitness(core)
		}
		h.core = core
		return nil
	}
	setup := ha.LeaseCoreSetup{Self: h.id, AgentStartCount: h.boot, Timing: w.timing, Start: h.readClock(), Cluster: h.cluster, Records: records}
	core, err := ha.NewLeaseCore(setup)
	if err != nil {
		return err
	}
	if w.opt.OnNewLeaseCore != nil {
		w.opt.OnNewLeaseCore(core)
	}
	h.core = core
	return nil
}

func (h *host) stopAgent() {
	if h.agent {
		h.w.logf("%s agent exits", h.id)
	}
	h.agent, h.core, h.inbox = false, nil, nil
	h.agentGen++
}

func (h *host) powerOff() {
	if h.power {
		h.w.logf("%s power off", h.id)
	}
	h.stopAgent()
	h.power = false
	h.boots++
	h.suspended = 0
	clear(h.machine)
	if !h.isWitness() {
		for _, v := range h.w.guests {
			v.replica[h.index].powerOff(h.w.now)
			if v.shared != nil {
				v.shared.powerOff(h)
			}
		}
	}
	h.rollBackStore()
}

func (h *host) powerOn() {
	if !h.power && !h.keptOff {
		h.w.logf("%s power on", h.id)
		h.power = true
	}
}

// tick sends the agent a Tick event and schedules the next one. A witness ticks five times less
// often, because it needs ticks only to clear an alarm.
func (h *host) tick(agentGen uint64) {
	if h.agentGen != agentGen {
		return
	}
	h.killUnguarded()
	h.deliver(ha.Tick{})
	d := int64(h.w.timing.Tick) * 9 / 10
	if h.isWitness() {
		d *= 5
	}
	h.w.after(d+h.w.between(0, 5*time.Millisecond), func() { h.tick(agentGen) })
}

// deliver passes an event to the agent, immediately or as soon as the agent runs again.
func (h *host) deliver(ev ha.Event) {
	if !h.power || !h.agent {
		return
	}
	if h.paused > 0 || h.suspended > 0 || h.busy {
		if _, tick := ev.(ha.Tick); !tick || len(h.inbox) == 0 {
			h.inbox = append(h.inbox, ev)
		}
		return
	}
	h.handle(ev)
	h.drain()
}

func (h *host) drain() {
	for len(h.inbox) > 0 && h.running() && !h.busy {
		ev := h.inbox[0]
		h.inbox = h.inbox[1:]
		h.handle(ev)
	}
}

func (h *host) handle(ev ha.Event) {
	h.w.stats.Steps++
	list := h.core.Step(h.readClock(), ev)
	if h.w.opt.Log != nil {
		h.logStep(ev, list)
	}
	h.execute(list)
}

// killGuest kills the guest's QEMU on this host and cancels any pending boot.
func (h *host) killGuest(v *volume) {
	h.machine[v.index] = machine{}
	v.starting[h.index] = pendingBoot{}
}

// local returns the time on the host's clock, which keeps running while the host is suspended.
func (h *host) local() ha.Time { return h.localAt(h.w.now) }

func (h *host) localAt(t int64) ha.Time {
	return ha.Time(h.offset + t + t/1_000_000*h.ppm)
}

// readClock returns the time that the agent passes to its state machine. Under the StaleClock fault
// the reading is up to one tick old, like that of an event timestamped on another thread. The
// protocol allows for that by waiting one tick longer for a lease to expire.
func (h *host) readClock() ha.Time {
	now := h.local()
	if h.stale > 0 {
		now -= ha.Time(h.w.between(0, h.w.timing.Tick*9/10))
	}
	return now
}

// setRate changes the clock's drift without making the clock jump.
func (h *host) setRate(ppm int64) {
	before := h.local()
	h.ppm = ppm
	h.offset += int64(before - h.local())
}

// drawRate returns a random drift within the protocol's bound. It favours the extremes, which are
// the interesting cases.
func (w *world) drawRate() int64 {
	maxPPM := w.timing.DriftPPM
	if w.chance(0.5) {
		return maxPPM * (2*w.rng.Int64N(2) - 1)
	}
	return w.rng.Int64N(2*maxPPM+1) - maxPPM
}

// drawTiming returns random protocol durations; half of the runs use the production values. The
// others mostly exaggerate clock drift, so that omitting any safety margin from the wait for a
// lease's expiry would cause split brain in some run.
func (w *world) drawTiming() ha.LeaseTiming {
	t := ha.DefaultLeaseTiming()
	switch w.rng.IntN(8) {
	case 0, 1:
		t.DriftPPM = 50_000
	case 2:
		t.DriftPPM = 100_000
		t.Lease, t.MaxGuestStopTime = 3*time.Second, 500*time.Millisecond
	case 3:
		t.Lease, t.MaxGuestStopTime = time.Second, 200*time.Millisecond
	}
	return t
}

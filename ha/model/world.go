package model

import (
	"encoding/binary"
	"fmt"
	"time"

	"vmctl/ha"
)

const (
	nodes        = 2
	witnessIndex = 2
	hosts        = 3
	maxGuests    = 2
	maxHeld      = 3
)

var (
	ids    = [hosts]ha.NodeID{"node-a", "node-b", "witness"}
	guests = [maxGuests]ha.GuestID{"g0", "g1"}
)

// timing returns short durations with almost no safety margin. With the clocks at their extreme
// rates, a failover is allowed one millisecond after the last instant at which the guest may still
// run.
func timing() ha.LeaseTiming {
	return ha.LeaseTiming{
		Lease: 3 * time.Second, MaxGuestStopTime: 600 * time.Millisecond, Tick: time.Millisecond,
		Heartbeat: time.Second, StartupPeerWait: 4 * time.Second, DriftPPM: 100_000,
	}
}

// leaseLengths are the lease lengths that can be set: the default, a shorter one and a longer one.
var leaseLengths = [...]time.Duration{0, time.Second, 5 * time.Second}

// rates lists the clock drift scenarios. Each row gives the nanoseconds by which each host's clock
// advances in one simulated second.
var rates = [...][hosts]ha.Time{
	{1000e6, 1000e6, 1000e6},
	{900e6, 1100e6, 1100e6},
	{1100e6, 900e6, 1100e6},
}

type linkMode uint8

const (
	linkUp linkMode = iota
	linkCut
	linkHolds
)

// machine is a guest's QEMU process and its guard.
type machine struct {
	alive    bool
	epoch    uint64
	deadline ha.Time
	gated    bool // all output waits for checkpoints
	opening  bool // the agent has asked for permission to open the gate
}

// replica is a host's copy of a guest's disk.
type replica struct {
	complete    bool
	outdated    bool // it lacks acknowledged writes
	lacksOutput bool // output has left through an open gate since its last checkpoint
	epoch       uint64
}

// engine is the owner's replication engine, whose state lives in the agent's memory.
type engine struct {
	host                                int
	epoch                               uint64
	attached, detachRequested, detached bool
}

type slot struct {
	rec ha.GuestRecord
	ok  bool
}

type host struct {
	now       ha.Time
	boot      uint64
	power     bool
	agent     bool
	paused    bool
	suspended bool
	full      bool // the store is full
	cluster   ha.ClusterConfig
	store     [maxGuests]slot
	machine   [maxGuests]machine
	replica   [maxGuests]replica
	inbox     []queuedEvent
}

// queuedEvent is an event that a paused or suspended agent has not read yet.
type queuedEvent struct {
	event ha.Event
	text  string // cached encoding for world.key
}

type envelope struct {
	from, to int
	message  ha.Message
	text     string // cached encoding for world.key
}

// fenceRequest is a request to the fencing device to power off the other node.
type fenceRequest struct {
	id, boot uint64 // the request's ID and the incarnation of the agent that made it; id 0 means no request
	executed bool   // the other node is off, but the requester does not know yet
	stray    bool   // the device may still execute a request that was abandoned or made before a restart
}

// world is the state of the whole modelled cluster at one point of the search. Copies of a world
// share the nodes' and the witness's state machines, copy-on-write.
type world struct {
	variant       UnsafeProtocolVariant
	guestCount    int // number of guests
	core          [nodes]*ha.LeaseCore
	witness       *ha.Witness
	exclusive     [hosts]bool   // the state machine is not shared with another copy
	agentKeys     [hosts]string // cached encoding of each agent's state, for the key method; "" if stale
	host          [hosts]host
	link          [hosts][hosts]linkMode
	held          []envelope
	engine        [maxGuests]engine
	fences        [nodes]fenceRequest
	mode          ha.TiebreakerMode
	lastHeartbeat [nodes]ha.Heartbeat // the last heartbeat that each node received; the unsafe variant StaleHeartbeatAccepted replays it
	topEpoch      [maxGuests]uint64   // per guest, the highest epoch at which a node has taken it over
	fastEpoch     [maxGuests]uint64   // per guest, the last epoch that began with a fast failover
	fastFailover  bool
	rate          int
	gen           uint64
	faults        int
	queue         []delivery // empty between transitions
	violation     string
}

type delivery struct {
	to int
	ev ha.Event
}

func (w *world) copy() *world {
	n := *w
	n.exclusive = [hosts]bool{}
	n.held = append([]envelope(nil), w.held...)
	for i := range n.host {
		n.host[i].inbox = append([]queuedEvent(nil), w.host[i].inbox...)
	}
	n.queue = nil
	return &n
}

func (w *world) violate(format string, args ...any) {
	if w.violation == "" {
		w.violation = fmt.Sprintf(format, args...)
	}
}

func (w *world) agentRuns(i int) bool {
	h := &w.host[i]
	return h.power && h.agent && !h.paused && !h.suspended
}

// executes reports whether the guest's vCPUs may be running on host i. The guard is assumed to take
// its full stop time.
func (w *world) executes(i, g int) bool {
	h := &w.host[i]
	m := h.machine[g]
	if !h.power || h.suspended || !m.alive {
		return false
	}
	if w.variant == LeaseEnforcedWithoutGuard && h.paused {
		return true
	}
	return m.deadline == ha.Forever || h.now <= m.deadline+ha.Time(timing().MaxGuestStopTime)
}

// check checks that no guest runs on both nodes, unless one copy is mute.
func (w *world) check() {
	for g := range w.guestCount {
		if w.executes(0, g) && w.executes(1, g) && !w.isMute(0, g) && !w.isMute(1, g) {
			w.violate("split brain: %s runs on node-a at epoch %d and on node-b at epoch %d",
				guests[g], w.host[0].machine[g].epoch, w.host[1].machine[g].epoch)
		}
	}
}

// agentKey encodes the state of a host's agent, or the host's stored state if no agent runs.
func (w *world) agentKey(i int) string {
	h := &w.host[i]
	switch {
	case !h.agent:
		return fmt.Sprintf("%v%v", h.store, h.cluster)
	case i == witnessIndex && w.witness != nil:
		return w.witness.StateDigest(h.now)
	case i != witnessIndex && w.core[i] != nil:
		return w.core[i].StateDigest(h.now)
	}
	return "" // the agent failed to start, which is already a violation
}

// key appends to b an encoding of the state, by which the search recognizes states that it has
// visited. Most transitions change only one agent, so each agent's encoding is cached.
func (w *world) key(b []byte) []byte {
	for i := range w.agentKeys {
		if w.agentKeys[i] == "" {
			w.agentKeys[i] = w.agentKey(i)
		}
		b = append(append(b, w.agentKeys[i]...), '|')
	}
	for i := range w.host {
		h := &w.host[i]
		b = append(b, '|', bits(h.power, h.agent, h.paused, h.suspended, h.full))
		b = binary.AppendUvarint(b, h.boot)
		for g := range w.guestCount {
			m, r := h.machine[g], h.replica[g]
			left := int64(-1)
			if w.executes(i, g) || m.alive && h.suspended {
				left = int64(m.deadline)
				if m.deadline != ha.Forever {
					left -= int64(h.now)
				}
			}
			b = append(b, bits(m.alive, r.complete, r.outdated, h.store[g].ok, m.gated, m.opening, r.lacksOutput))
			b = binary.AppendVarint(b, left)
			b = binary.AppendUvarint(b, m.epoch)
			b = binary.AppendUvarint(b, r.epoch)
			b = binary.AppendUvarint(b, h.store[g].rec.Epoch)
		}
		for _, ev := range h.inbox {
			b = append(b, ev.text...)
		}
		for _, m := range w.link[i] {
			b = append(b, byte(m))
		}
	}
	for _, e := range w.held {
		b = append(append(b, byte(e.from), byte(e.to)), e.text...)
	}
	for g := range w.guestCount {
		e := w.engine[g]
		b = append(b, byte(e.host), byte(e.epoch), bits(e.attached, e.detachRequested, e.detached), byte(w.topEpoch[g]), byte(w.fastEpoch[g]))
	}
	for _, s := range w.fences {
		b = append(b, byte(s.id), byte(s.boot), bits(s.executed, s.stray))
	}
	return append(b, byte(w.rate), byte(w.gen), byte(w.faults))
}

func bits(list ...bool) (b byte) {
	for i, x := range list {
		if x {
			b |= 1 << i
		}
	}
	return b
}

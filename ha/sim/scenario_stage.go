package sim

import (
	"fmt"
	"strings"
	"time"

	"vmctl/ha"
)

// stage runs one scenario. It holds the simulated cluster, models of the agent code that surrounds
// each node's lease state machine, and the decision log. Log times count from the start of the
// scenario.
type stage struct {
	w             *world
	config        settings
	resync        time.Duration // how long a resync takes
	begin         int64
	log           strings.Builder
	engines       []replication // indexed by guest
	observed      []observation // indexed by guest
	woken         map[ha.Time]bool
	requests      map[uint64]request
	lastRequestID uint64
	switchingOver map[*volume]bool // guests paused for their final checkpoint

	drivers       [nodes]*plannerDriver
	gaveUp        map[*host]map[ha.GuestID]string
	plannerAlarms map[*host]string      // the planner's alarms, one per line
	startErrs     map[ha.GuestID]string // why the guest's starts fail
	brokenOn      map[ha.GuestID]ha.NodeID
	resumeOnly    map[ha.GuestID]bool
	verdictCounts map[ha.LeaseVerdict]int                    // how often each verdict was logged
	severed       [nodes + witnesses][nodes + witnesses]bool // links that were cut individually
	switchOff     bool                                       // the network switch is off
	fenceErrs     map[ha.NodeID]string                       // why a host cannot be fenced; "" if it can
	maintenance   map[*host]bool                             // nodes in maintenance
}

// request is a simulated user's command that is waiting for the lease state machine's reply. The
// reply is logged if text is not empty.
type request struct {
	text string
	then func(ha.Reply)
}

// setupTime is how long the simulation runs, unlogged, before a scenario's script starts. It
// exceeds the time for which a guest must run before its start counts as successful.
const setupTime = 15 * time.Second

func newStage(s *Scenario) (*stage, error) {
	w := newWorld(Options{Guests: len(s.config.guests), NoBackgroundPacketLoss: true, Mode: s.config.mode, Timing: ha.DefaultLeaseTiming()})
	st := &stage{
		w:             w,
		config:        s.config,
		resync:        time.Second,
		woken:         map[ha.Time]bool{},
		gaveUp:        map[*host]map[ha.GuestID]string{},
		plannerAlarms: map[*host]string{},
		startErrs:     map[ha.GuestID]string{},
		brokenOn:      map[ha.GuestID]ha.NodeID{},
		resumeOnly:    map[ha.GuestID]bool{},
		verdictCounts: map[ha.LeaseVerdict]int{},
		requests:      map[uint64]request{},
		maintenance:   map[*host]bool{},
		switchingOver: map[*volume]bool{},
		fenceErrs:     map[ha.NodeID]string{},
		engines:       make([]replication, len(w.guests)),
		observed:      make([]observation, len(w.guests)),
	}
	w.scripted = &scenarioHooks{onAction: st.onAction, takeOver: st.takeOver, fence: st.fence}
	w.initNetwork()
	for i, h := range w.hosts {
		h.cluster.Mode, h.cluster.Bias, h.cluster.FenceDelay = s.config.mode, s.config.bias, s.config.fenceDelay
		h.offset, h.ppm = int64(1000*time.Hour)*int64(i+1), s.config.ppm[h.id]
		w.after(int64(i)*int64(31*time.Millisecond), h.startAgent)
	}
	for i, g := range s.config.guests {
		v := w.guests[i]
		v.id, v.level, v.protectedLevel, v.writeRate = g.id, g.level, g.level, 1
		v.wantRunning, v.exists = false, true // the planner decides when the guest starts
		if g.idle {
			v.writeRate = 0
		}
		if !g.later {
			st.after(time.Second, func() { st.host(g.on).deliver(addGuestEvent(g, 0)) })
		}
		st.serve(v)
	}
	st.until(setupTime)
	st.begin, st.resync = w.now, s.config.resync
	st.log.Reset()
	for i := range st.observed {
		st.observed[i].maxDowntime = 0
	}
	return st, st.checkSetup()
}

func addGuestEvent(g guestLine, id uint64) ha.AddGuest {
	return ha.AddGuest{ID: id, Record: ha.GuestRecord{Guest: g.id, Run: true, Level: g.level}}
}

// checkSetup fails unless the guests are running and in sync at the start of the scenario.
func (st *stage) checkSetup() error {
	if st.w.fail != nil {
		return st.w.fail
	}
	for i, g := range st.config.guests {
		v := st.w.guests[i]
		if g.later {
			continue
		}
		if !st.executes(st.host(g.on), v) || g.level != ha.LevelNone && !v.engine.attached {
			return fmt.Errorf("%s is not running and in sync on %s at the start of the scenario", g.id, g.on)
		}
	}
	return nil
}

// until runs the simulation up to a scenario time, observing the world after every event.
func (st *stage) until(at time.Duration) {
	end := st.begin + int64(at)
	for len(st.w.queue) > 0 && st.w.queue[0].At <= end && st.w.fail == nil {
		st.w.until(st.w.queue[0].At)
		st.observe()
	}
	st.w.until(end)
}

func (st *stage) after(d time.Duration, run func()) { st.w.after(int64(d), run) }

func (st *stage) host(id ha.NodeID) *host {
	for _, h := range st.w.hosts {
		if h.id == id {
			return h
		}
	}
	return nil
}

func (st *stage) other(h *host) *host { return st.w.hosts[1-h.index] }

// executes reports whether the host's guard lets the guest run now.
func (st *stage) executes(h *host, v *volume) bool {
	m := &h.machine[v.index]
	return h.power && m.alive && h.suspended == 0 && (m.deadline == ha.Forever || h.local() < m.deadline)
}

// runsOn returns the nodes on which a guest is running.
func (st *stage) runsOn(v *volume) []ha.NodeID {
	var on []ha.NodeID
	for _, h := range st.w.hosts[:nodes] {
		if st.executes(h, v) {
			on = append(on, h.id)
		}
	}
	return on
}

// newest returns the newer of the two nodes' stored records of a guest.
func (st *stage) newest(id ha.GuestID) (ha.GuestRecord, bool) {
	a, known := st.w.hosts[0].records[id]
	b, also := st.w.hosts[1].records[id]
	if also && (!known || b.Epoch > a.Epoch || b.Epoch == a.Epoch && b.Rev > a.Rev) {
		return b, true
	}
	return a, known
}

// replication is the additional state of a guest's replication engine in a scenario. Unlike in a
// random run, the engine waits a second for an unreachable peer, and a resync takes time.
type replication struct {
	lastAccepted  int64 // when the peer last accepted writes
	resyncDoneAt  int64 // when the resync finishes; 0 if none is running
	peerAgentGen  uint64
	checkpointDue int64 // when the next checkpoint is due
}

const (
	checkpointInterval = time.Second
	writeInterval      = 50 * time.Millisecond
	writeTimeout       = time.Second // how long a write waits for an unreachable peer
)

// serve runs the guest's writes and the replication engine until the scenario ends.
func (st *stage) serve(v *volume) {
	v.noteReplication()
	st.step(v)
	st.after(writeInterval, func() { st.serve(v) })
}

func (st *stage) step(v *volume) {
	e, r := &v.engine, &st.engines[v.index]
	h := v.activeHost()
	if h == nil || !st.executes(h, v) {
		st.abortResync(v)
		return
	}
	peer := st.other(h)
	linked := h.records[v.id].Level != ha.LevelNone && peer.full == 0 && st.w.linked(h, peer) && v.acceptsReplication(peer, e.epoch)
	if linked && r.peerAgentGen == peer.agentGen {
		r.lastAccepted = st.w.now
	}
	switch {
	case e.attached && (!linked || r.peerAgentGen != peer.agentGen):
		// The stream broke. The replica stays in sync for as long as nothing is written.
		if v.writeRate > 0 && (linked || st.w.now-r.lastAccepted >= int64(writeTimeout)) {
			e.attached = false
			v.outdate(h)
		}
	case e.attached, e.detached:
		if v.writeRate > 0 {
			v.write()
		}
		if e.attached && st.w.now >= r.checkpointDue {
			r.checkpointDue = st.w.now + int64(checkpointInterval)
			v.sendCheckpoint()
		}
	case !e.detachRequested:
		v.outdate(h)
	}
	if e.attached || !linked {
		st.abortResync(v)
		return
	}
	switch {
	case r.resyncDoneAt == 0:
		r.resyncDoneAt = st.w.now + int64(st.resync)
		st.logGuest(h, v, "the resync to %s starts", peer.id)
	case st.w.now >= r.resyncDoneAt && (e.detached || !e.detachRequested):
		r.resyncDoneAt, r.peerAgentGen, r.lastAccepted = 0, peer.agentGen, st.w.now
		v.resync()
	}
}

// abortResync aborts a resync that cannot continue.
func (st *stage) abortResync(v *volume) {
	if r := &st.engines[v.index]; r.resyncDoneAt != 0 {
		r.resyncDoneAt = 0
		if h := v.engine.host; h != nil {
			st.logGuest(h, v, "the resync was interrupted")
		}
	}
}

// outdate asks the owner's lease state machine to mark the replica outdated, so that the guest may
// write without replication.
func (v *volume) outdate(h *host) {
	v.engine.detachRequested = true
	h.deliver(ha.ReplicaState{Guest: v.id, Epoch: v.engine.epoch})
}

package sim

import (
	"fmt"
	"time"

	"vmctl/ha"
)

// volume models a guest's data and the engine that replicates it between the two nodes. Every write
// gets a unique, increasing number.
type volume struct {
	w              *world
	index          int
	id             ha.GuestID
	renames        int  // how often this guest has been given a new ID
	wantRunning    bool // the user wants the guest running
	exists         bool
	level          ha.ProtectionLevel // the level that the user currently wants
	protectedLevel ha.ProtectionLevel // the level when the guest is protected
	writes         uint64             // the number of the last write
	acked          uint64             // the newest write acknowledged to the guest
	released       uint64             // the newest write that clients have seen, with output buffering
	replica        [nodes]replica
	starting       [nodes]pendingBoot
	restoring      [nodes]pendingBoot // a change of the stopped guest's disks waits like a boot
	sequence       [nodes]uint64      // each node's stored checkpoint counter
	numbered       checkpoint         // the last checkpoint that was given a sequence number
	boots          uint64             // number of guest boots
	currentBoot    uint64             // the current boot
	engine         engine
	topEpoch       uint64 // the highest epoch at which a node has taken the guest over
	owners         map[uint64]ha.NodeID
	manual         bool // an operator promoted the guest, so writes may be lost
	// revived is set when an operator promoted the guest on a former owner while the new owner was
	// off. The former owner did not know that it had been replaced, so the new owner's writes are
	// discarded.
	revived   bool
	lastUp    int64
	writeRate float64 // probability of a write; without writes, the replica stays in sync during a partition
	// storeFailed is set once any store has failed in this run. A write that reported failure may
	// have reached the disk, so the checks then allow an older record to overwrite a newer one.
	storeFailed bool
	shared      *sharedDisk // nil if the disk is replicated

	// With Options.FastFailover:
	bypasses  int    // active faults that want the gate open
	patient   bool   // the owner does not outdate the replica merely because the standby's kernel is silent
	shown     uint64 // the newest write that clients have seen through an open gate
	fastEpoch uint64 // the last epoch that began with a fast failover
}

// engine is the owner's replication engine, whose state lives in the agent's memory.
type engine struct {
	host            *host
	agentGen        uint64
	epoch           uint64
	detached        bool   // writes need not reach the standby
	attached        bool   // the standby has every write
	detachRequested bool   // the engine has asked for the replica to be marked outdated
	inFlight        bool   // a checkpoint is being sent
	lastAcked       uint64 // the last checkpoint that the standby acknowledged
}

func newVolume(w *world, index int) *volume {
	v := &volume{w: w, index: index, id: ha.GuestID(fmt.Sprintf("g%d", index)), owners: map[uint64]ha.NodeID{}, protectedLevel: ha.LevelResume}
	if w.chance(0.25) {
		v.protectedLevel = ha.LevelRestart
	}
	if w.opt.FastFailover && (index == 0 || w.chance(0.7)) {
		v.protectedLevel, v.patient = ha.LevelFT, w.chance(0.5)
	}
	if w.opt.Storage != Replicated {
		v.shared, v.protectedLevel = &sharedDisk{}, ha.LevelRestart
	}
	v.writeRate = []float64{1, 0.1, 0.01, 0}[w.rng.IntN(4)]
	return v
}

func (w *world) volume(id ha.GuestID) *volume {
	for _, v := range w.guests {
		if v.id == id {
			return v
		}
	}
	return nil
}

// promoteReplica makes the replica on host h the guest's primary copy at a takeover, and reports
// whether the guest resumes with its memory.
func (v *volume) promoteReplica(h *host, a ha.TakeOver) (machine, bool) {
	if a.Epoch <= v.topEpoch {
		return machine{}, false // this takeover was already carried out and has used up the checkpoint
	}
	v.checkTakeOver(h, a.Epoch)
	level := a.Level
	if !a.Run {
		level = ha.LevelRestart
		v.w.stats.StoppedTakeOvers++
	}
	m, resumed := v.restore(h, a.Epoch, level)
	r := &v.replica[h.index]
	v.acked, v.shown, v.topEpoch, v.manual = r.version, 0, a.Epoch, false
	if resumed {
		v.currentBoot = m.boot
	}
	return m, resumed
}

// resetEngine creates the replication engine for a guest that has just started on h. The new engine
// knows nothing about the standby yet.
func (v *volume) resetEngine(h *host, epoch uint64) {
	v.engine = engine{host: h, agentGen: h.agentGen, epoch: epoch}
}

// resumeEngine is resetEngine for a guest that resumes at a takeover. An ft guest outdates its source, because it has no gate yet.
func (v *volume) resumeEngine(h *host, a ha.TakeOver) {
	v.resetEngine(h, a.Epoch)
	v.engine.attached = a.SourceInSync && a.Level != ha.LevelFT
	v.engine.detached = !a.SourceInSync && v.w.opt.SourceKeepsCopy
}

// keepSourceCopy turns the disks of a host that has just switched the guest over into its replica, if the new epoch begins in sync.
func (v *volume) keepSourceCopy(h *host) {
	if r := h.records[v.id]; r.Handed && !r.Outdated {
		v.replica[h.index] = replica{version: v.replica[h.index].version, epoch: r.Epoch, complete: true, flushed: true}
		v.reportCandidate(h)
	}
}

// agentStarted simulates the start of host h's agent for this guest. It reports a usable local
// replica to the lease state machine, and restarts replication if the guest is running.
func (v *volume) agentStarted(h *host) {
	if h.isWitness() {
		return
	}
	v.starting[h.index] = pendingBoot{}
	if v.replica[h.index].isReady() {
		v.reportCandidate(h)
	}
	if m := h.machine[v.index]; m.alive && m.epoch >= v.engine.epoch {
		v.resetEngine(h, m.epoch)
	}
}

// activeHost returns the host on which the guest's replication engine runs, or nil if that engine
// has stopped serving the guest.
func (v *volume) activeHost() *host {
	e := &v.engine
	if e.host == nil || !e.host.running() || e.host.agentGen != e.agentGen {
		return nil
	}
	if m := &e.host.machine[v.index]; !m.alive || m.epoch != e.epoch {
		return nil
	}
	return e.host
}

// write performs one guest write, replicated or not.
func (v *volume) write() {
	w, e := v.w, &v.engine
	h := v.activeHost()
	if h == nil || !h.executes(v.index) || !h.diskWorks() { // a failed disk must not outdate the replica
		return
	}
	peer := w.hosts[1-h.index]
	peerReplica := &v.replica[peer.index]
	accepts := peer.full <= 0 && h.reachesStorageOf(peer) && v.acceptsReplication(peer, e.epoch)
	switch {
	case e.detached:
	case e.attached && accepts:
		peerReplica.version = v.writes + 1
	case !e.detachRequested:
		e.detachRequested, e.attached = true, false
		h.countOutdating(peer)
		h.deliver(ha.ReplicaState{Guest: v.id, Epoch: e.epoch})
		return
	default:
		return
	}
	v.writes++
	v.acked = v.writes
	v.replica[h.index].version = v.writes
	h.machine[v.index].ram = v.writes
	if e.detached { // the replica is marked outdated, so no failover can roll the guest back
		v.released = v.writes
	}
	if w.opt.FastFailover && !h.machine[v.index].gate.closed {
		v.showOutput(h)
	}
}

// acceptsReplication reports whether the peer accepts replication from the owner of an epoch.
func (v *volume) acceptsReplication(peer *host, epoch uint64) bool {
	r, ok := peer.records[v.id]
	return ok && r.Epoch == epoch && r.Owner != peer.id && r.Promised == 0 && !r.Gone
}

// onDetached is called once the replica is durably marked outdated (ha.ReplicaMarkedOutdated). The guest
// may now boot, or continue writing, without replication.
func (v *volume) onDetached(h *host, epoch uint64) {
	e := &v.engine
	v.finishRestore(h, epoch)
	if s := v.starting[h.index]; s.on && s.epoch == epoch {
		if v.shared != nil {
			v.bootShared(h, epoch)
		} else {
			v.finishBoot(h, true)
		}
		return
	}
	if e.host == h && e.agentGen == h.agentGen && e.epoch == epoch && e.detachRequested {
		e.detachRequested, e.detached = false, true
	} else if !v.gateOn(h).agent.outdating {
		return
	}
	if v.w.opt.FastFailover {
		v.openGate(h)
	}
}

// resync brings the standby's replica in sync and commits the first checkpoint, if both nodes are
// able to.
func (v *volume) resync() {
	w, e := v.w, &v.engine
	h := v.activeHost()
	if h == nil || e.attached || !h.executes(v.index) {
		return
	}
	peer := w.hosts[1-h.index]
	if !h.reachesStorageOf(peer) || !v.acceptsReplication(peer, e.epoch) || peer.full > 0 || peer.storeFaults > 0 {
		return
	}
	if h.diskHangs > 0 || h.diskErrors > 0 && !w.opt.InjectedViolations.ResyncFromFailedDisk {
		return
	}
	c, ok := v.capture(h)
	if !ok {
		return
	}
	v.replica[peer.index] = replica{version: v.replica[h.index].version, epoch: e.epoch, complete: true, corrupt: h.diskErrors > 0}
	if !v.commit(peer, c) {
		return
	}
	e.attached, e.detached, e.detachRequested, e.lastAcked = true, false, false, c.number
	h.deliver(ha.ReplicaState{Guest: v.id, Epoch: e.epoch, InSync: true})
}

// serve runs the guest's writes, checkpoints and resyncs until the run ends.
func (v *volume) serve() {
	if v.shared != nil {
		v.serveShared()
	} else {
		v.serveReplicated()
	}
	v.measureDowntime()
	v.w.after(v.w.between(20*time.Millisecond, 60*time.Millisecond), v.serve)
}

func (v *volume) serveReplicated() {
	v.noteReplication()
	if v.w.chance(v.writeRate) {
		v.write()
	}
	if v.w.chance(0.1) {
		v.resync()
	}
	if v.w.chance(0.1) || v.lostMemory() {
		v.sendCheckpoint()
	}
	if v.w.opt.FastFailover {
		v.serveGates()
	}
}

// lostMemory reports whether the standby has rebooted since the last checkpoint.
func (v *volume) lostMemory() bool {
	e := &v.engine
	return e.attached && e.host != nil && !v.replica[1-e.host.index].hasMemory
}

// measureDowntime tracks the longest period in which the guest ran nowhere.
func (v *volume) measureDowntime() {
	w := v.w
	if w.hosts[0].executes(v.index) || w.hosts[1].executes(v.index) || !v.wantRunning || !v.exists {
		v.lastUp = w.now
	}
	w.stats.LongestOutage = max(w.stats.LongestOutage, time.Duration(w.now-v.lastUp))
}

package sim

import (
	"time"

	"vmctl/ha"
)

// checkpoint is a guest's memory and disks at one instant.
type checkpoint struct {
	epoch, number uint64
	ram, disk     uint64 // number of the newest write that the memory and the disks contain
	boot          uint64 // the boot of the guest during which the checkpoint was taken
	complete      bool
}

// replica is a host's copy of a guest: its disk images and, on the standby, the last checkpoint and
// the means to roll back to it.
type replica struct {
	version      uint64     // the newest write in the images
	epoch        uint64     // the epoch of the owner that writes to this replica
	complete     bool       // the images are consistent
	last         checkpoint // the last committed checkpoint
	hasMemory    bool       // the checkpoint's memory exists; a host reboot loses it
	replicatedAt int64      // the last time at which the owner's writes could reach this replica
	flushed      bool       // all writes were durable when the host lost power
	corrupt      bool       // the images were copied from a failed disk
}

// isReady reports whether a guest could resume or boot from the replica.
func (r *replica) isReady() bool { return r.complete && (r.hasMemory || r.flushed) }

// flushDelay is how long a standby waits for an unreachable owner before it flushes the replica.
// The standby records the flush, so that it can trust the replica after a reboot.
const flushDelay = 6 * time.Second

// noteReplication records that the owner's writes can currently reach the standby.
func (v *volume) noteReplication() {
	if h := v.activeHost(); h != nil && v.engine.attached {
		if peer := v.w.hosts[1-h.index]; h.reachesStorageOf(peer) {
			v.replica[peer.index].replicatedAt = v.w.now
		}
	}
}

// powerOff simulates a power loss on the replica's host: the checkpoint's memory is lost, and the
// disks remain usable only if they had been flushed.
func (r *replica) powerOff(now int64) {
	r.flushed = r.complete && (r.flushed && !r.hasMemory || now-r.replicatedAt > int64(flushDelay))
	r.hasMemory = false
}

// sendCheckpoint captures a checkpoint and sends it to the standby. It is called periodically, and
// when the standby has lost the previous checkpoint's memory.
func (v *volume) sendCheckpoint() {
	w, e := v.w, &v.engine
	h := v.activeHost()
	if h == nil || !e.attached || e.inFlight || !h.executes(v.index) {
		return
	}
	peer := w.hosts[1-h.index]
	if !h.diskWorks() || !h.reachesStorageOf(peer) || !v.acceptsReplication(peer, e.epoch) {
		return
	}
	c, ok := v.capture(h)
	if !ok {
		return
	}
	e.inFlight = true
	if w.opt.InjectedViolations.EarlyOutput {
		v.released = max(v.released, c.ram)
	}
	id, life, target := v.id, h.agentGen, &v.replica[peer.index]
	if w.opt.InjectedViolations.TornCheckpoint {
		target.last, target.hasMemory = c, true // injected bug: commit the checkpoint before its memory has arrived
	}
	w.after(w.between(2*time.Millisecond, 150*time.Millisecond), func() {
		if v.id != id {
			return
		}
		// Without a gate, an agent that is paused now sends no further checkpoint, which leaves the replica an old one.
		if (v.activeHost() == h || w.opt.FastFailover && e.host == h) && h.agentGen == life && e.epoch == c.epoch {
			e.inFlight = false
		}
		if v.commit(peer, c) && v.activeHost() == h && h.agentGen == life && w.hasReplicationPath(h, peer) {
			e.lastAcked, v.released = c.number, max(v.released, c.ram)
		}
	})
}

// capture takes a checkpoint of the running guest. The checkpoint's number is stored before it is
// used.
func (v *volume) capture(h *host) (checkpoint, bool) {
	if h.storeFaults > 0 || h.full > 0 {
		return checkpoint{}, false
	}
	m := &h.machine[v.index]
	n := &v.sequence[h.index]
	if v.w.opt.InjectedViolations.ReusedCheckpointNumber && v.engine.lastAcked == 0 {
		*n = 0
	}
	*n++
	c := checkpoint{epoch: m.epoch, number: *n, ram: m.ram, disk: v.replica[h.index].version, boot: m.boot}
	if c.epoch < v.numbered.epoch || (c.epoch == v.numbered.epoch && c.number <= v.numbered.number) {
		v.w.violate("%s reuses sequence number %d of epoch %d", v.id, c.number, c.epoch)
	}
	v.numbered = c
	return c, true
}

// commit commits a checkpoint on the standby and reports whether it succeeded. The checkpoint must
// have arrived in full, the replica's disks must have all writes up to the checkpoint, and the
// store must work.
func (v *volume) commit(peer *host, c checkpoint) bool {
	r := &v.replica[peer.index]
	if !peer.running() || !peer.diskWorks() || peer.storeFaults > 0 || peer.full > 0 || !v.acceptsReplication(peer, c.epoch) {
		return false
	}
	if !r.complete || r.epoch != c.epoch || r.version < c.disk || (r.last.epoch == c.epoch && r.last.number > c.number) {
		return false
	}
	c.complete = true
	r.last, r.hasMemory = c, true
	v.w.stats.Checkpoints++
	v.reportCandidate(peer)
	return true
}

// reportCandidate tells the standby's lease state machine (ha.StandbyReplicaReport) whether the guest
// could fail over to the replica.
func (v *volume) reportCandidate(h *host) {
	r := v.replica[h.index]
	h.deliverSoon(ha.StandbyReplicaReport{Guest: v.id, Ready: r.isReady(), Epoch: r.epoch, Sequence: r.last.number}, 5*time.Millisecond)
}

// restore promotes a host's replica at a takeover, and reports whether the guest resumes with its
// memory. A resumed guest's disks roll back to the checkpoint. A restarted guest keeps the newest
// write.
func (v *volume) restore(h *host, epoch uint64, level ha.ProtectionLevel) (machine, bool) {
	r := &v.replica[h.index]
	c := r.last
	if level != ha.LevelResume && level != ha.LevelFT || !r.hasMemory {
		v.w.stats.Restarts++
		v.checkRestart(h, epoch)
		return machine{}, false
	}
	v.w.stats.Resumes++
	if !v.w.opt.InjectedViolations.DisksNotRolledBack {
		r.version = c.disk
	}
	v.checkResume(h, epoch, c)
	return machine{ram: c.ram, boot: c.boot}, true
}

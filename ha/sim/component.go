package sim

import (
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
)

// Storage says where the guests' disks are.
type Storage string

// Kinds of storage. A guest on shared storage has one copy of its disk, and the protection level restart.
const (
	Replicated      Storage = ""
	SharedRBD       Storage = "rbd"
	SharedDirectory Storage = "directory"
)

const (
	// diskTimeout is how long I/O must hang to count as failed. It is much shorter than the agent's
	// timeout, so that the reaction overlaps with other faults.
	diskTimeout = 1500 * time.Millisecond
	// maxComponentFault is long enough for an uplink to count as lost, and for a fence operation.
	maxComponentFault = 10 * time.Second
	bridge            = "br0"
)

// components is the state of the parts of a node that can fail while its heartbeats continue.
type components struct {
	diskErrors   int // active faults that make guest I/O fail
	diskHangs    int // active faults that make guest I/O hang
	hungAt       int64
	uplinkFaults int
	pathFaults   int // active faults that cut the replication path
	uplink       scheduler.UplinkHistory
	uplinks      scheduler.Uplinks // the agent's latest sample
}

// diskWorks reports whether the node can use its local disk or, with shared storage, reach that storage.
func (c *components) diskWorks() bool { return c.diskErrors <= 0 && c.diskHangs <= 0 }

// diskFailed reports whether the agent has reason to give up on the disk.
func (h *host) diskFailed() bool {
	return h.diskErrors > 0 || h.diskHangs > 0 && h.w.now-h.hungAt >= int64(diskTimeout)
}

// hasReplicationPath reports whether the agents can exchange more than heartbeats.
func (w *world) hasReplicationPath(a, b *host) bool {
	return w.linked(a, b) && a.pathFaults <= 0 && b.pathFaults <= 0
}

// reachesStorageOf reports whether h can reach the peer, and the peer can use its storage.
func (h *host) reachesStorageOf(peer *host) bool {
	return h.w.hasReplicationPath(h, peer) && peer.diskWorks()
}

func (w *world) applyComponentFault(f Fault, h *host, end func(func())) {
	raise := func(faults *int) {
		*faults++
		end(func() { *faults-- })
	}
	hang := func(h *host) {
		if h.diskHangs == 0 {
			h.hungAt = w.now
		}
		raise(&h.diskHangs)
	}
	switch f.Kind {
	case FailDisk:
		raise(&h.diskErrors)
	case FailDiskAndStore:
		raise(&h.diskErrors)
		raise([]*int{&h.storeFaults, &h.full}[w.rng.IntN(2)])
	case HangDisk:
		hang(h)
	case HangBothDisks:
		hang(w.hosts[0])
		hang(w.hosts[1])
	case LoseUplink:
		raise(&h.uplinkFaults)
	case CutReplication:
		raise(&h.pathFaults)
	}
}

// watchComponents runs the agent's periodic checks of its disk and its uplink until the run ends.
func (h *host) watchComponents() {
	w := h.w
	w.after(w.between(100*time.Millisecond, 500*time.Millisecond), h.watchComponents)
	if !h.running() {
		return
	}
	h.sampleUplink()
	betterOnPeer := scheduler.BetterOnPeer([]string{bridge}, h.uplinks, w.hosts[1-h.index].uplinks) != ""
	for _, v := range w.guests {
		if h.diskFailed() {
			v.failOverForDisk(h)
		} else if betterOnPeer && w.owner(v) == h && w.switchOver(v) {
			w.stats.UplinkMigrations++
		}
	}
}

func (h *host) sampleUplink() {
	downReason := ""
	if h.uplinkFaults > 0 {
		downReason = "no carrier"
	}
	h.uplinks = nil
	if state, notable := h.uplink.Observe(time.Duration(h.local()), downReason); notable {
		h.uplinks = scheduler.Uplinks{bridge: state}
	}
}

// failOverForDisk requests a switchover if the peer could run the guest. QEMU may be unresponsive, so
// there is no final checkpoint, and the guest runs until the lease core gives it up.
func (v *volume) failOverForDisk(h *host) {
	peer := v.w.hosts[1-h.index]
	rec, r := h.records[v.id], &v.replica[peer.index]
	if rec.Owner != h.id || !v.wantRunning || rec.Level == ha.LevelNone {
		return
	}
	if rec.Outdated || !h.reachesStorageOf(peer) || !r.isReady() || r.epoch != rec.Epoch {
		v.w.stats.DiskFailoversBlocked++
		return
	}
	// The delay lets the result of the checks go stale.
	h.deliverSoon(ha.Switchover{ID: idDiskFailover, Guest: v.id}, 100*time.Millisecond)
}

// countOutdating records which component fault, if any, makes h mark the peer's replica outdated.
func (h *host) countOutdating(peer *host) {
	switch w := h.w; {
	case !w.linked(h, peer):
	case !w.hasReplicationPath(h, peer):
		w.stats.OutdatedByPath++
	case !peer.diskWorks():
		w.stats.OutdatedByDisk++
	}
}

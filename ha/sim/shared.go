package sim

import (
	"slices"
	"time"

	"vmctl/ha"
)

const (
	// maxStorageDelay limits the delay of a request while the storage is reachable. It exceeds a
	// failover. Faults hold writes back for longer.
	maxStorageDelay = 8 * time.Second
	// shutOutTimeout is how long an agent waits for a release or for a blocklist request.
	shutOutTimeout = 2 * time.Second
)

// sharedDisk is the only copy of a guest's disk, which both nodes can open. See "Shared storage" in
// ha/DESIGN.md.
type sharedDisk struct {
	content  uint64        // the write that landed last
	clients  []*client     // in the order in which they opened the disk
	attempts [nodes]uint64 // changes when a node's preparation for a boot is superseded
}

// client is the connection of one QEMU process to the storage. Its writes can outlive the process.
type client struct {
	host        *host
	epoch, boot uint64
	blocklisted bool
	inFlight    []pendingWrite // oldest first
}

type pendingWrite struct {
	number uint64
	due    int64
}

func (w *world) drawStorageDelay(slow float64) int64 {
	if !w.healed && w.chance(slow) {
		return w.between(0, maxStorageDelay)
	}
	return w.between(0, 20*time.Millisecond)
}

// hasQEMU reports whether the client's QEMU still exists, even if it is frozen.
func (v *volume) hasQEMU(c *client) bool {
	m := &c.host.machine[v.index]
	return m.alive && m.boot == c.boot
}

func (d *sharedDisk) isDrained(h *host) bool {
	return !slices.ContainsFunc(d.clients, func(c *client) bool { return c.host == h && len(c.inFlight) > 0 })
}

// powerOff discards the writes that are in flight from h.
func (d *sharedDisk) powerOff(h *host) {
	for _, c := range d.clients {
		if c.host == h {
			c.inFlight = nil
		}
	}
}

// serveShared issues and lands the guest's writes, for which QEMU needs no agent.
func (v *volume) serveShared() {
	w := v.w
	for _, c := range v.shared.clients {
		h := c.host
		v.landWrites(c)
		switch {
		case !v.hasQEMU(c) || !h.executes(v.index):
		case c.blocklisted && h.running():
			h.killGuest(v) // only a new QEMU gets access again
		case len(c.inFlight) < 4 && w.chance(max(v.writeRate, 0.1)):
			v.writes++
			c.inFlight = append(c.inFlight, pendingWrite{v.writes, w.now + w.drawStorageDelay(0.02)})
		}
	}
	if w.chance(0.2) {
		v.handshake()
	}
}

func (v *volume) landWrites(c *client) {
	w, d, h := v.w, v.shared, c.host
	for len(c.inFlight) > 0 && c.inFlight[0].due <= w.now && h.diskWorks() && h.suspended <= 0 {
		number := c.inFlight[0].number
		c.inFlight = c.inFlight[1:]
		if c.blocklisted {
			w.stats.RefusedWrites++
			continue
		}
		if last := d.clients[len(d.clients)-1]; last != c {
			w.violate("late write: write %d of %s from %s (epoch %d, boot %d) lands after %s (epoch %d, boot %d) has opened the disk",
				number, v.id, h.id, c.epoch, c.boot, last.host.id, last.epoch, last.boot)
		}
		d.content = number
		if v.hasQEMU(c) {
			v.acked = number
		} else {
			w.stats.OrphanedWrites++
		}
	}
}

// openShared connects the QEMU that has just started on h.
func (v *volume) openShared(h *host) {
	d, m := v.shared, &h.machine[v.index]
	v.w.logf("%s opens the disk of %s at epoch %d, boot %d", h.id, v.id, m.epoch, m.boot)
	if d.content < v.acked {
		v.w.violate("%s opens the disk of %s with version %d, but %d was acknowledged", h.id, v.id, d.content, v.acked)
	}
	d.clients = append(d.clients, &client{host: h, epoch: m.epoch, boot: m.boot})
}

// handshake makes the peer eligible for a failover once QEMU has opened the disk. The peer has no
// data that could go stale, so it stays eligible until the next boot.
func (v *volume) handshake() {
	e := &v.engine
	if h := v.activeHost(); h != nil && !e.attached && v.markPeerInSync(h, e.epoch) {
		e.attached, e.detached = true, false
	}
}

func (v *volume) markPeerInSync(h *host, epoch uint64) bool {
	peer := v.w.hosts[1-h.index]
	if !h.reachesStorageOf(peer) || !v.acceptsReplication(peer, epoch) {
		return false
	}
	v.replica[peer.index] = replica{epoch: epoch, complete: true, flushed: true}
	v.reportCandidate(peer)
	h.deliver(ha.ReplicaState{Guest: v.id, Epoch: epoch, InSync: true})
	return true
}

// await polls ready while h's agent runs and reaches the storage, and then calls proceed. It gives up
// when the agent exits or wanted returns false.
func (v *volume) await(h *host, wanted, ready func() bool, proceed func()) {
	agentGen, d := h.agentGen, v.shared
	v.w.after(v.w.between(time.Millisecond, 150*time.Millisecond), func() {
		switch {
		case h.agentGen != agentGen || v.shared != d || !wanted():
		case h.running() && h.diskWorks() && ready():
			proceed()
		default:
			v.await(h, wanted, ready, proceed)
		}
	})
}

// bootShared continues a boot once the peer is marked outdated. It first disposes of the writes that
// earlier QEMU processes have left in flight.
func (v *volume) bootShared(h *host, epoch uint64) {
	d, broken := v.shared, v.w.opt.InjectedViolations
	d.attempts[h.index]++
	attempt := d.attempts[h.index]
	if broken.InSyncDuringBoot {
		v.w.after(0, func() { v.markPeerInSync(h, epoch) })
	}
	ready := func() bool { return d.isDrained(h) }
	if broken.BootWithoutDrain {
		ready = func() bool { return true }
	} else if v.w.opt.Storage == SharedRBD {
		ready = v.blocklistClients(h)
	}
	wanted := func() bool { return v.starting[h.index].on && d.attempts[h.index] == attempt }
	v.await(h, wanted, ready, func() { v.finishBoot(h, true) })
}

// takeOverShared shuts the former owner out and completes the takeover. The next renewal boots the guest.
func (v *volume) takeOverShared(h *host, a ha.TakeOver) {
	if a.Epoch > v.topEpoch {
		v.w.stats.Restarts++
		v.topEpoch = a.Epoch
	}
	if m := &h.machine[v.index]; m.alive && m.epoch == a.Epoch { // a restarted agent found the guest running
		h.deliverSoon(ha.TakeOverCompleted{Guest: a.Guest, Epoch: a.Epoch}, 300*time.Millisecond)
		return
	}
	h.killGuest(v)
	ready := v.releaseOrFence(h, a.Epoch)
	if v.w.opt.Storage == SharedRBD {
		ready = v.blocklistClients(h)
	}
	wanted := func() bool { return h.records[v.id].Epoch == a.Epoch }
	v.await(h, wanted, ready, func() { h.deliver(ha.TakeOverCompleted{Guest: a.Guest, Epoch: a.Epoch}) })
}

// blocklistClients returns a poll function that reports whether all earlier clients are blocklisted.
// A request that has timed out, or whose agent has exited, still takes effect.
func (v *volume) blocklistClients(h *host) func() bool {
	w, d := v.w, v.shared
	done, retryAt := w.opt.InjectedViolations.NoStorageFence, w.now
	return func() bool {
		if done || w.now < retryAt {
			return done
		}
		retryAt = w.now + int64(shutOutTimeout)
		clients := d.clients
		w.logf("%s asks to blocklist %d clients of %s", h.id, len(clients), v.id)
		w.after(w.drawStorageDelay(0.2), func() {
			if v.shared != d {
				return
			}
			if w.opt.InjectedViolations.BlocklistUnnamedClients {
				clients = d.clients
			}
			for _, c := range clients {
				v.blocklist(h, c)
			}
			done = true
		})
		return false
	}
}

func (v *volume) blocklist(by *host, c *client) {
	if c.blocklisted {
		return
	}
	c.blocklisted = true
	v.w.stats.Blocklistings++
	v.w.logf("%s blocklists boot %d of %s on %s", by.id, c.boot, v.id, c.host.id)
	if v.hasQEMU(c) && c.epoch >= v.topEpoch {
		v.w.violate("%s blocklists the QEMU of %s on its current owner %s (epoch %d)", by.id, v.id, c.host.id, c.epoch)
	}
}

// releaseOrFence returns a poll function that reports whether the peer has released the disk or has
// been powered off.
func (v *volume) releaseOrFence(h *host, epoch uint64) func() bool {
	w, peer := v.w, v.w.hosts[1-h.index]
	fenced, fencing, fenceAt := false, false, w.now+int64(shutOutTimeout)
	return func() bool {
		switch {
		case fenced:
			w.stats.StorageFences++
			return true
		case w.hasReplicationPath(h, peer) && v.hasReleased(peer, epoch):
			w.logf("%s releases the disk of %s for epoch %d", peer.id, v.id, epoch)
			w.stats.Releases++
			return true
		case fencing || w.now < fenceAt:
		case w.opt.InjectedViolations.NoStorageFence:
			return true
		default:
			fencing = true
			h.cutPower(peer, func(ok bool) { fenced, fencing, fenceAt = ok, false, w.now+int64(shutOutTimeout) })
		}
		return false
	}
}

func (v *volume) hasReleased(h *host, epoch uint64) bool {
	return h.records[v.id].Epoch >= epoch && !h.machine[v.index].alive &&
		(v.shared.isDrained(h) || v.w.opt.InjectedViolations.ReleaseWithoutDrain)
}

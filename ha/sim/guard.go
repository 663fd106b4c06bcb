package sim

import (
	"time"

	"vmctl/ha"
)

// machine is a guest's QEMU process and its guard on one host.
type machine struct {
	alive     bool
	epoch     uint64
	deadline  ha.Time
	ram       uint64  // the newest write that the guest's memory reflects
	boot      uint64  // which boot of the guest this is
	stopped   int     // number of active faults that stop the guard
	stoppedAt ha.Time // local time at which the guard was stopped
	gate      gate
}

// pendingBoot is a guest that may boot as soon as its replica is marked outdated.
type pendingBoot struct {
	on       bool
	epoch    uint64
	deadline ha.Time
}

// executes reports whether the guest's vCPUs may be running on this host now. It assumes that the
// guard takes the full LeaseTiming.MaxGuestStopTime to freeze the guest. If the guard itself is stopped, only the
// agent enforces the deadline.
func (h *host) executes(g int) bool {
	m := &h.machine[g]
	if !m.alive || !h.power || h.suspended > 0 {
		return false
	}
	if m.deadline == ha.Forever || (h.w.opt.InjectedViolations.NoGuard && !h.running()) {
		return true
	}
	end, now := m.deadline+ha.Time(h.w.timing.MaxGuestStopTime), h.local()
	switch {
	case now <= end:
		return true
	case m.stopped > 0:
		return m.stoppedAt <= end
	}
	return h.w.opt.InjectedViolations.LateGuard && now <= h.woken+ha.Time(h.w.timing.MaxGuestStopTime)
}

// killUnguarded is the agent's fallback enforcement: it kills a guest whose lease has expired and
// whose guard is stopped.
func (h *host) killUnguarded() {
	if !h.running() {
		return
	}
	for i := range h.machine {
		m := &h.machine[i]
		if m.alive && m.stopped > 0 && m.deadline != ha.Forever && h.local() > m.deadline {
			h.w.stats.AgentKills++
			h.w.logf("%s agent kills %s, whose guard does not respond", h.id, h.w.guests[i].id)
			h.machine[i] = machine{}
		}
	}
}

// guardStopped reports whether any guard on the host is stopped. If the agent is stopped too,
// nothing enforces the deadline; see "Known limits" in ha/DESIGN.md.
func (h *host) guardStopped() bool {
	for i := range h.machine {
		if h.machine[i].stopped > 0 {
			return true
		}
	}
	return false
}

// stopGuard stops a guest's guard for the duration of the fault.
func (w *world) stopGuard(f Fault) bool {
	h := w.hosts[f.Where]
	m := &h.machine[f.Other]
	if !m.alive || !h.power || h.suspended > 0 || (!h.running() && !w.opt.InjectedViolations.GuardAndAgentStopped) {
		return false
	}
	w.stats.GuardStops++
	if m.stopped == 0 {
		m.stoppedAt = h.local()
	}
	m.stopped++
	epoch, boot := m.epoch, m.boot
	w.after(int64(f.For), func() {
		if m.alive && m.epoch == epoch && m.boot == boot && m.stopped > 0 {
			m.stopped--
		}
	})
	return true
}

// suspend suspends a host. Nothing runs on it, but its clock keeps running.
func (w *world) suspend(f Fault) bool {
	h := w.hosts[f.Where]
	if !h.power || (h.guardStopped() && !w.opt.InjectedViolations.GuardAndAgentStopped) {
		return false
	}
	w.stats.Suspensions++
	h.suspended++
	power := h.boots
	w.after(int64(f.For), func() {
		if h.boots == power && h.suspended > 0 {
			h.wake()
		}
	})
	return true
}

// wake resumes a suspended host. The guard has the highest priority and an absolute timer, so a
// guest whose lease has expired in the meantime is frozen before it can run.
func (h *host) wake() {
	h.suspended--
	if h.suspended > 0 {
		return
	}
	h.woken = h.local()
	h.w.logf("%s wakes up", h.id)
	for _, v := range h.w.guests {
		if h.executes(v.index) {
			v.checkExecution(h, h.machine[v.index].epoch)
		}
	}
	h.killUnguarded()
	h.drain()
}

// start requests a boot of the guest from its disks on host h. The boot waits until the peer's
// replica is durably marked outdated, because the guest's first writes are not replicated.
func (v *volume) start(h *host, epoch uint64, deadline ha.Time) {
	s := &v.starting[h.index]
	again := s.on && s.epoch == epoch
	if !again && !h.diskWorks() {
		return // the boot would outdate the only usable copy
	}
	if !again && v.shared != nil {
		v.shared.attempts[h.index]++
	}
	*s = pendingBoot{on: true, epoch: epoch, deadline: deadline}
	switch {
	case again:
	case v.w.opt.InjectedViolations.BootBeforeReplicaOutdated && v.w.chance(0.5):
		v.finishBoot(h, false)
	default:
		h.deliverSoon(ha.ReplicaState{Guest: v.id, Epoch: epoch}, time.Millisecond)
	}
}

// finishBoot completes a pending boot of the guest on host h, unless its lease has expired, the
// user has stopped it or its disk does not work.
func (v *volume) finishBoot(h *host, detached bool) {
	s := v.starting[h.index]
	v.starting[h.index] = pendingBoot{}
	if s.deadline <= h.local() || !v.wantRunning || !h.diskWorks() {
		return
	}
	v.resetEngine(h, s.epoch)
	v.engine.detached = detached
	if v.revived {
		if v.shared == nil {
			v.acked = v.replica[h.index].version
		}
		v.revived = s.epoch < v.topEpoch
	}
	v.boots++
	v.currentBoot = v.boots
	v.w.stats.Starts++
	h.machine[v.index] = machine{alive: true, epoch: s.epoch, deadline: s.deadline, ram: v.replica[h.index].version, boot: v.boots}
	v.checkExecution(h, s.epoch)
	if v.shared != nil {
		v.openShared(h)
	}
}

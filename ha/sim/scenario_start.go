package sim

import (
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
)

// start executes the planner's start action as soon as the lease allows.
func (s *plannerDriver) start(a scheduler.AttemptGuestStart) {
	st, v := s.st, s.st.w.volume(a.ID)
	r := s.h.records[a.ID]
	if !s.alive() || v == nil || r.Epoch != a.Epoch || r.Owner != s.h.id || r.Gone {
		return
	}
	deadline := s.leases[a.ID].deadline
	if !r.Run {
		s.step(scheduler.GuestExited{ID: a.ID})
		return
	}
	if deadline <= s.h.local() {
		st.after(writeInterval, func() { s.start(a) })
		return
	}
	taking, isTaking := s.taking[a.ID]
	if isTaking && a.Method == scheduler.Restart {
		taking.Level = ha.LevelRestart
	}
	if fault := st.startError(s.h, v, a.Method); fault != "" {
		st.after(failTime, func() {
			if s.alive() {
				s.step(scheduler.StartFailed{ID: a.ID, Method: a.Method, Reason: fault})
			}
		})
		return
	}
	s.starts[a.ID] = startedGuest{a, st.w.now}
	if isTaking {
		delete(s.taking, a.ID)
		m, resumed := v.promoteReplica(s.h, taking)
		s.h.deliver(ha.TakeOverCompleted{Guest: a.ID, Epoch: a.Epoch})
		if resumed {
			v.resumeEngine(s.h, taking)
			m.alive, m.epoch, m.deadline = true, a.Epoch, deadline
			s.h.machine[v.index] = m
			v.checkExecution(s.h, a.Epoch)
			return
		}
	}
	v.wantRunning = true
	v.start(s.h, a.Epoch, deadline)
}

// takeOver handles host h becoming the guest's owner in a scenario. A guest that should run is left
// to the recovery planner to start; for a stopped guest, the replica is only promoted.
func (st *stage) takeOver(h *host, v *volume, a ha.TakeOver) {
	done := ha.TakeOverCompleted{Guest: v.id, Epoch: a.Epoch}
	s := st.driverOf(h)
	if s != nil {
		s.leases[v.id] = lease{a.Epoch, a.Deadline}
	}
	switch m := &h.machine[v.index]; {
	case m.alive && m.epoch == a.Epoch: // a restarted agent found the guest running
		h.deliverSoon(done, startTime)
	case !a.Run:
		h.killGuest(v)
		v.promoteReplica(h, a)
		h.deliverSoon(done, startTime)
	case s != nil:
		h.killGuest(v)
		s.taking[v.id] = a
	}
}

// onCrash reports to the planner that a guest's QEMU exited unexpectedly.
func (st *stage) onCrash(h *host, v *volume, why string) {
	s := st.driverOf(h)
	if s == nil {
		return
	}
	last := s.starts[v.id]
	st.observe()
	if last.IsFailedStart(time.Duration(st.w.now-last.since), scheduler.DefaultRecoveryTiming()) {
		s.reportGuests()
		s.step(scheduler.StartFailed{ID: v.id, Method: last.Method, Reason: why})
		return
	}
	st.after(restartDelay, func() {
		if s.alive() {
			s.step(scheduler.GuestExited{ID: v.id})
		}
	})
}

// startError returns why a start fails, or "" if it succeeds.
func (st *stage) startError(h *host, v *volume, how scheduler.FailoverStartMethod) string {
	if text := st.startErrs[v.id]; text != "" && (st.brokenOn[v.id] == "" || st.brokenOn[v.id] == h.id) && (how == scheduler.Resume || !st.resumeOnly[v.id]) {
		return text
	}
	return ""
}

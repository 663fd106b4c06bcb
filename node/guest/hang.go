package guest

import (
	"context"
	"fmt"
	"time"

	"vmctl/node/clock"
	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
)

// hangCheckInterval is the time between checks for signs of life.
const hangCheckInterval = 2 * time.Second

// hangDetector measures how long a guest has shown no sign of life. The zero value is ready to use.
type hangDetector struct {
	since     time.Time // start of the silence; zero while the guest is alive
	lastAlive time.Time // last time the guest was certainly alive
	lastCheck time.Time
	disks     uint64
}

// observe records a sample and returns how long the guest has shown no sign of life. It returns 0
// if the guest agent responds or the guest uses its disks. It also returns 0 if the guest agent has
// closed its port, because the guest agent then exited cleanly. The silence is measured up to the
// last request that the guest agent failed to answer, not up to now.
func (s *hangDetector) observe(now time.Time, agent clock.GuestAgentStatus, signs vm.Liveness) time.Duration {
	if agent.LastSeen.After(s.lastAlive) {
		s.lastAlive = agent.LastSeen
	}
	used := signs.DiskOps != s.disks
	if used && s.lastCheck.After(s.lastAlive) {
		s.lastAlive = s.lastCheck
	}
	s.lastCheck, s.disks = now, signs.DiskOps
	switch {
	case agent.Responding || !signs.SerialPortOpen || used:
		s.since = time.Time{}
		return 0
	case s.since.IsZero():
		s.since = now
	}
	return max(0, agent.LastFailure.Sub(s.since))
}

// watchForHang stops a hung guest if hang detection is configured, so that the restart policy
// applies.
func watchForHang(ctx context.Context, g *Guest, m *state.Machine) {
	if m.GuestClockSyncer == nil {
		return
	}
	var detector hangDetector
	task.Every(ctx, hangCheckInterval, func() {
		st := g.State()
		timeout := st.Record().Spec.Restart.LivenessTimeout()
		// A guest that waits for streamed disk blocks or post-copy pages would look hung.
		if timeout == 0 || st.Record().InstantRestore != nil || st.LocalState().PostCopy != nil {
			detector = hangDetector{}
			return
		}
		queryCtx, cancel := context.WithTimeout(ctx, queryTimeout)
		defer cancel()
		runState, err := m.RunState(queryCtx)
		if err != nil || runState != vm.StateRunning {
			detector = hangDetector{}
			return
		}
		signs, err := m.QueryLiveness(queryCtx)
		if err != nil {
			detector = hangDetector{}
			return
		}
		silentFor := detector.observe(time.Now(), m.GuestClockSyncer.GuestAgentStatus(), signs)
		if silentFor < timeout {
			return
		}
		name := g.Name()
		g.host.Journal.Record(events.Alarm, "guest-silent", name, fmt.Sprintf("%s has hung: for %.0f s its agent has not answered, and it has not used its disks", name, silentFor.Seconds()))
		m.LastAlive = detector.lastAlive
		if err := m.KillWithExitReason(ctx, vm.ExitGuestHung); err != nil {
			g.Log.Warn("cannot stop a guest that has hung", "error", err)
		}
	})
}

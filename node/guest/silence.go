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
const silenceLook = 2 * time.Second

// hangDetector measures how long a guest has shown no sign of life. The zero value is ready to use.
type silence struct {
	since  time.Time // start of the silence; zero while the guest is alive
	life   time.Time // last time the guest was certainly alive
	looked time.Time
	disks  uint64
}

// observe records a sample and returns how long the guest has been silent. A guest is not silent if
// its guest agent port is closed, which means the guest agent exited cleanly, or if it uses its
// disks, whatever blocks the guest agent. Silence is counted only up to the last unanswered
// request, which may be a while ago.
func (s *silence) of(now time.Time, agent clock.Status, signs vm.Signs) time.Duration {
	if agent.Seen.After(s.life) {
		s.life = agent.Seen
	}
	used := signs.Disks != s.disks
	if used && s.looked.After(s.life) {
		s.life = s.looked
	}
	s.looked, s.disks = now, signs.Disks
	switch {
	case agent.Answers || !signs.Port || used:
		s.since = time.Time{}
		return 0
	case s.since.IsZero():
		s.since = now
	}
	return max(0, agent.Failed.Sub(s.since))
}

// watchForHang stops a hung guest if hang detection is configured, so that the restart policy
// applies.
func watchSilence(ctx context.Context, g *Guest, m *state.Machine) {
	if m.Clock == nil {
		return
	}
	var silent silence
	task.Every(ctx, silenceLook, func() {
		now := g.Now()
		bound := now.Record.Spec.Restart.Silence()
		// A guest that waits for streamed disk blocks or post-copy pages would look hung.
		if bound == 0 || now.Record.Filling != nil || now.Place.Arriving != nil {
			silent = silence{}
			return
		}
		bounded, cancel := context.WithTimeout(ctx, askBound)
		defer cancel()
		doing, err := m.RunState(bounded)
		if err != nil || doing != vm.StateRunning {
			silent = silence{}
			return
		}
		signs, err := m.Signs(bounded)
		if err != nil {
			silent = silence{}
			return
		}
		long := silent.of(time.Now(), m.Clock.Status(), signs)
		if long < bound {
			return
		}
		name := g.Name()
		g.host.Journal.Record(events.Alarm, "guest-silent", name, fmt.Sprintf("%s has hung: for %.0f s its agent has not answered, and it has not used its disks", name, long.Seconds()))
		m.Silent = silent.life
		if err := m.GiveUp(ctx, vm.ExitSilent); err != nil {
			g.Log.Warn("cannot stop a guest that has hung", "error", err)
		}
	})
}

package guest

import (
	"testing"
	"time"

	"vmctl/node/clock"
	"vmctl/vm"
)

// TestIdleGuestIsNotHungUntilPolled checks that a freshly booted, idle guest does not count as hung
// because of a request that failed before its guest agent started.
func TestIdleGuestIsNotHungUntilPolled(t *testing.T) {
	var s hangDetector
	idle, asked := vm.Liveness{SerialPortOpen: true, DiskOps: 7}, time.Unix(0, 0)
	for i := range 60 {
		if silent := s.observe(asked.Add(time.Duration(i+1)*time.Second), clock.GuestAgentStatus{LastFailure: asked}, idle); silent > 0 {
			t.Fatalf("a poll from before the guest had an agent counts as %v without a response", silent)
		}
	}
}

func TestHangDetector(t *testing.T) {
	var s hangDetector
	at := func(second int) time.Time { return time.Unix(int64(second), 0) }
	for i, step := range []struct {
		what    string
		answers bool
		agent   bool // the guest agent port is open
		disks   uint64
		silent  time.Duration
		life    int // expected lastAlive, in seconds
	}{
		{"well", true, true, 5, 0, 0},
		{"busy: its agent waits for something", false, true, 7, 0, 0},
		{"nothing more", false, true, 7, 0, 0},
		{"still nothing", false, true, 7, time.Second, 0},
		{"the agent was ended in order", false, false, 7, 0, 0},
		{"and nobody has started it", false, false, 7, 0, 0},
		{"hung", false, true, 7, 0, 0},
		{"and still so", false, true, 7, time.Second, 0},
		{"its disks are used", false, true, 8, 0, 7},
		{"it answers", true, true, 8, 0, 9},
		{"hung again", false, true, 8, 0, 9},
	} {
		status := clock.GuestAgentStatus{Responding: step.answers, LastSeen: at(0), LastFailure: at(i)}
		if step.answers {
			status.LastSeen, status.LastFailure = at(i), time.Time{}
		}
		if silent := s.observe(at(i), status, vm.Liveness{SerialPortOpen: step.agent, DiskOps: step.disks}); silent != step.silent {
			t.Errorf("%s: unresponsive for %v, want %v", step.what, silent, step.silent)
		}
		if i == 1 {
			s.lastAlive = at(0) // baseline for the following steps
		}
		if !s.lastAlive.Equal(at(step.life)) {
			t.Errorf("%s: last alive at %v, want %d", step.what, s.lastAlive.Unix(), step.life)
		}
	}
}

func TestRollbackUnderAClockThatWasAheadIsNoCrashLoop(t *testing.T) {
	now := time.Now()
	for offset, want := range map[time.Duration]bool{-time.Minute: true, time.Second: true, -time.Hour: false, 3000 * 24 * time.Hour: false} {
		if isCrashLoop(new(now.Add(offset)), now) != want {
			t.Errorf("a rollback at %v from now: want %t", offset, want)
		}
	}
}

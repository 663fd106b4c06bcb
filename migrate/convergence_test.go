package migrate

import (
	"strings"
	"testing"
	"time"
)

// simulatedGuest models a guest that dirties memory at a constant rate, and its migration link.
type simulatedGuest struct {
	dirtyRate, workingSet float64       // dirty rate in bytes per second; working set in bytes
	link                  float64       // bytes per second
	delay                 time.Duration // link latency
	busy                  time.Duration // occasional extra delay from load on the hosts
}

// guestMemory is the size of the initial round.
const guestMemory = 512 << 20

// migrate simulates rounds until PreCopyController decides.
func (g simulatedGuest) migrate(goal PreCopyLimits) (verdict RoundVerdict, rounds int, c *PreCopyController) {
	c = NewPreCopyController(goal)
	send := func(bytes float64) time.Duration {
		return g.delay + g.busy*time.Duration(rounds%4)/3 + time.Duration(bytes/g.link*float64(time.Second))
	}
	sent := send(guestMemory)
	if verdict = c.EvaluateRound(PreCopyRound{Bytes: guestMemory, TransferDuration: sent}); verdict != RunAnotherRound {
		return verdict, 0, c
	}
	for rounds = 1; rounds <= 1000; rounds++ {
		span := max(sent, 100*time.Millisecond)
		bytes := min(g.dirtyRate*(1-c.SlowdownFraction())*span.Seconds(), g.workingSet)
		sent = send(bytes)
		round := PreCopyRound{Bytes: int64(bytes), DirtyingPeriod: span, TransferDuration: sent, Pause: 2 * time.Millisecond}
		if verdict = c.EvaluateRound(round); verdict != RunAnotherRound {
			return verdict, rounds, c
		}
	}
	return RunAnotherRound, rounds, c
}

// TestConvergence checks that pre-copy ends for every guest and link, within the allowed downtime,
// and that the guest is throttled only when necessary. Link latency or a busy host must not cause
// throttling.
func TestConvergence(t *testing.T) {
	const mb = 1e6
	goal := PreCopyLimits{Downtime: 100 * time.Millisecond, MaxDowntime: 2 * time.Second, MaxSlowdown: 0.5}
	for _, test := range []struct {
		name            string
		guest           simulatedGuest
		goal            PreCopyLimits
		verdict         RoundVerdict
		rounds          int // maximum number of rounds
		slowed, relaxed bool
	}{
		{"idle", simulatedGuest{0.1 * mb, 10 * mb, 100 * mb, time.Millisecond, 0}, goal, SwitchOver, 1, false, false},
		{"10 MB/s", simulatedGuest{10 * mb, 500 * mb, 117 * mb, time.Millisecond, 0}, goal, SwitchOver, 1, false, false},
		{"nearly as fast as the link", simulatedGuest{90 * mb, 2000 * mb, 117 * mb, time.Millisecond, 0}, goal, SwitchOver, 20, false, false},
		{"faster than the link", simulatedGuest{150 * mb, 4000 * mb, 117 * mb, time.Millisecond, 0}, goal, SwitchOver, 60, true, false},
		{
			"faster, and may not be slowed", simulatedGuest{150 * mb, 100 * mb, 117 * mb, time.Millisecond, 0},
			PreCopyLimits{goal.Downtime, goal.MaxDowntime, 0}, SwitchOver, 60, false, true,
		},
		{"much faster", simulatedGuest{1000 * mb, 8000 * mb, 117 * mb, time.Millisecond, 0}, goal, GiveUp, 100, true, true},
		{"a far link", simulatedGuest{mb, 10 * mb, 100 * mb, 300 * time.Millisecond, 0}, goal, SwitchOver, 2, false, true},
		{"a far link, and not idle", simulatedGuest{8 * mb, 100 * mb, 100 * mb, 300 * time.Millisecond, 0}, goal, SwitchOver, 60, false, true},
		{"a far and slow link", simulatedGuest{mb / 10, 10 * mb, 2 * mb, 300 * time.Millisecond, 0}, goal, SwitchOver, 2, false, true},
		{"a busy host", simulatedGuest{mb / 10, 10 * mb, 100 * mb, 120 * time.Millisecond, 400 * time.Millisecond}, goal, SwitchOver, 4, false, true},
		{"too far", simulatedGuest{mb, 10 * mb, 100 * mb, 3 * time.Second, 0}, goal, GiveUp, 60, false, true},
	} {
		verdict, rounds, c := test.guest.migrate(test.goal)
		if verdict != test.verdict || rounds > test.rounds ||
			(c.SlowdownFraction() > 0) != test.slowed || (c.AllowedDowntime() > test.goal.Downtime) != test.relaxed {
			t.Errorf("%s: %s after %d rounds, throttled by %v, expected downtime %v, allowed %v",
				test.name, verdict, rounds, c.SlowdownFraction(), c.ExpectedDowntime(), c.AllowedDowntime())
		}
		if verdict == SwitchOver && c.ExpectedDowntime() > c.AllowedDowntime() {
			t.Errorf("%s: the expected downtime is %v, want at most %v", test.name, c.ExpectedDowntime(), c.AllowedDowntime())
		}
		if link := float64(c.LinkRate()); link < 0.7*test.guest.link || link > 1.3*test.guest.link {
			t.Errorf("%s: the link rate is %.1f MB/s, but %.1f was measured", test.name, test.guest.link/mb, link/mb)
		}
		why := map[bool]string{true: "the link carries 11", false: "a fixed overhead of 3s to every round"}[test.slowed]
		if verdict == GiveUp && !strings.Contains(c.GiveUpError().Error(), why) {
			t.Errorf("%s: %v", test.name, c.GiveUpError())
		}
	}
}

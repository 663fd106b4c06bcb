package sim

import (
	"time"

	"vmctl/ha"
)

// local returns the time on the host's clock, which keeps running while the host is suspended.
func (h *host) local() ha.Time { return h.localAt(h.w.now) }

func (h *host) localAt(t int64) ha.Time {
	return ha.Time(h.offset + t + t/1_000_000*h.ppm)
}

// readClock returns the time that the agent passes to its state machine. Under the StaleClock fault
// the reading is up to one tick old, like that of an event timestamped on another thread. The
// protocol allows for that by waiting one tick longer for a lease to expire.
func (h *host) readClock() ha.Time {
	now := h.local()
	if h.stale > 0 {
		now -= ha.Time(h.w.between(0, h.w.timing.Tick*9/10))
	}
	return now
}

// setRate changes the clock's drift without making the clock jump.
func (h *host) setRate(ppm int64) {
	before := h.local()
	h.ppm = ppm
	h.offset += int64(before - h.local())
}

// drawRate returns a random drift within the protocol's bound. It favours the extremes, which are
// the interesting cases.
func (w *world) drawRate() int64 {
	maxPPM := w.timing.DriftPPM
	if w.chance(0.5) {
		return maxPPM * (2*w.rng.Int64N(2) - 1)
	}
	return w.rng.Int64N(2*maxPPM+1) - maxPPM
}

// drawTiming returns random protocol durations; half of the runs use the production values. The
// others mostly exaggerate clock drift, so that omitting any safety margin from the wait for a
// lease's expiry would cause split brain in some run.
func (w *world) drawTiming() ha.LeaseTiming {
	t := ha.DefaultLeaseTiming()
	switch w.rng.IntN(8) {
	case 0, 1:
		t.DriftPPM = 50_000
	case 2:
		t.DriftPPM = 100_000
		t.Lease, t.MaxGuestStopTime = 3*time.Second, 500*time.Millisecond
	case 3:
		t.Lease, t.MaxGuestStopTime = time.Second, 200*time.Millisecond
	}
	return t
}

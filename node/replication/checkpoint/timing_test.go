package checkpoint

import (
	"testing"
	"time"
)

const ms = time.Millisecond

// TestBaseInterval checks that long pauses lengthen the interval, and that they do so less during a
// migration or with output buffering. With output buffering the interval is short enough to keep
// checkpoints quick.
func TestBaseInterval(t *testing.T) {
	for _, test := range []struct{ interval, migrationInterval, latency, pause, sent, want time.Duration }{
		{500 * ms, 0, 0, 10 * ms, 0, 500 * ms},
		{500 * ms, 0, 0, 60 * ms, 0, 1200 * ms},
		{500 * ms, 100 * ms, 0, 10 * ms, 0, 100 * ms},
		{500 * ms, 100 * ms, 0, 60 * ms, 0, 240 * ms},
		{50 * ms, 100 * ms, 0, 10 * ms, 0, 50 * ms},
		{500 * ms, 0, 50 * ms, 5 * ms, 10 * ms, 200 * ms},
		{500 * ms, 0, 50 * ms, 20 * ms, 80 * ms, 100 * ms},
		{500 * ms, 0, 50 * ms, 5 * ms, 900 * ms, 50 * ms},
		{500 * ms, 0, 50 * ms, 90 * ms, 60 * ms, 270 * ms},
	} {
		r := checkpointTiming{}
		r.add(Stats{Pause: test.pause, SendTime: test.sent})
		if got := r.baseInterval(test.interval, test.migrationInterval, OutputBufferingBudget{Latency: test.latency}); got != test.want {
			t.Errorf("%+v: %v", test, got)
		}
	}
}

func TestNextCheckpointTime(t *testing.T) {
	begun := time.Now()
	for name, test := range map[string]struct {
		since, last, latency time.Duration
		slowdown             float64
		idle                 bool
		want                 time.Duration
	}{
		"nothing waits":                            {0, 0, 25 * ms, 0, true, 200 * ms},
		"an idle guest is due at once":             {5 * ms, 5 * ms, 25 * ms, 0, true, 5 * ms},
		"a busy guest that keeps sending":          {100 * ms, 120 * ms, 25 * ms, 0, false, 125 * ms},
		"a busy guest that has stopped sending":    {100 * ms, 102 * ms, 60 * ms, 0, false, 122 * ms},
		"the regular checkpoint comes first":       {190 * ms, 195 * ms, 60 * ms, 0, false, 200 * ms},
		"a busy guest runs two thirds of the time": {5 * ms, 5 * ms, 2 * ms, 0, false, 15 * ms},
		"the user's slowdown holds when idle too":  {10 * ms, 10 * ms, 25 * ms, 0.1, true, 50 * ms},
		"no output buffering":                      {10 * ms, 10 * ms, 0, 0, true, 500 * ms},
	} {
		var r checkpointTiming
		r.add(Stats{PrepareTime: ms, Pause: 5 * ms, SendTime: 4 * ms})
		output := waitingOutput{guestIsIdle: test.idle}
		if test.since > 0 {
			output.add(begun.Add(test.since))
			output.add(begun.Add(test.last))
		}
		want := test.want
		if got := r.next(begun, output, 500*ms, 0, OutputBufferingBudget{Latency: test.latency, Slowdown: test.slowdown}).Sub(begun); got != want {
			t.Errorf("%s: due after %v, want %v", name, got, want)
		}
	}
}

func TestIdlenessNeedsTwoSamples(t *testing.T) {
	var w waitingOutput
	now := time.Now()
	w.add(now)
	for i, step := range []struct {
		after        time.Duration
		asleep, idle bool
	}{
		{0, true, false},
		{minSampleInterval, false, false},
		{minSampleInterval, true, false},
		{minSampleInterval / 2, true, false},
		{minSampleInterval / 2, true, true},
		{ms, false, false},
	} {
		now = now.Add(step.after)
		if w.addSample(step.asleep, now); w.guestIsIdle != step.idle {
			t.Errorf("sample %d: idle is %t", i, w.guestIsIdle)
		}
	}
}

func TestDurableGuestIsPausedForALimitedShare(t *testing.T) {
	begun := time.Now()
	for name, test := range map[string]struct {
		idle, yields bool
		slowdown     float64
		want         time.Duration
	}{
		"two thirds of the time if it looks idle": {idle: true, want: 15 * ms},
		"a third if it is busy":                   {want: 30 * ms},
		"the user's share":                        {idle: true, slowdown: 0.8, want: 12500 * time.Microsecond},
		"also below that of regular checkpoints":  {idle: true, slowdown: 0.01, want: time.Second},
		"a reader does not wait for other guests": {idle: true, yields: true, want: 15 * ms},
	} {
		timing := checkpointTiming{yields: test.yields}
		timing.add(Stats{Pause: 10 * ms, SendTime: 30 * ms})
		output := waitingOutput{guestIsIdle: test.idle}
		output.add(begun.Add(ms))
		budget := OutputBufferingBudget{Latency: 50 * ms, Slowdown: test.slowdown, OnlyAfterFlush: true}

		got := timing.next(begun, output, 500*ms, 0, budget).Sub(begun)
		if got != test.want {
			t.Errorf("%s: due after %v, want %v", name, got, test.want)
		}
	}
}

func TestGuestWithoutOutputBufferingKeepsItsInterval(t *testing.T) {
	timing := checkpointTiming{yields: true}
	timing.add(Stats{Pause: 5 * ms, SendTime: 200 * ms})

	got := timing.baseInterval(500*ms, 0, OutputBufferingBudget{})
	if got != 500*ms {
		t.Errorf("beside a guest whose output waits, the interval is %v", got)
	}
}

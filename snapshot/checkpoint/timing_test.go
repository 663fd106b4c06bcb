package checkpoint

import (
	"os"
	"runtime"
	"sync"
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
		r := checkpointTiming{busy: 1}
		r.add(Stats{Pause: test.pause, SendTime: test.sent})
		if got := r.baseInterval(test.interval, test.migrationInterval, OutputBufferingBudget{Latency: test.latency}); got != test.want {
			t.Errorf("%+v: %v", test, got)
		}
	}
}

// TestNextCheckpointTime checks that waiting output triggers a checkpoint as late as the latency
// budget allows, but not before the guest has had its share of run time.
func TestNextCheckpointTime(t *testing.T) {
	begun := time.Now()
	for _, test := range []struct {
		since, latency time.Duration
		slowdown, busy float64
		want           time.Duration
	}{
		{0, 25 * ms, 0, 1, 200 * ms},                         // no output is waiting
		{100 * ms, 25 * ms, 0, 1, 100 * ms},                  // immediately, because a checkpoint takes 25 ms
		{100 * ms, 60 * ms, 0, 1, 128750 * time.Microsecond}, // the budget allows a delay
		{180 * ms, 60 * ms, 0, 1, 200 * ms},                  // the regular checkpoint comes first
		{10 * ms, 25 * ms, 0, 1, 30 * ms},                    // a busy guest is paused a third of the time
		{10 * ms, 25 * ms, 0, 0.7, 21 * ms},
		{10 * ms, 25 * ms, 0, 0, 16667 * time.Microsecond},
		{10 * ms, 25 * ms, 0.1, 0, 100 * ms}, // user-defined slowdown
		{10 * ms, 0, 0, 1, 500 * ms},         // no output buffering
	} {
		r, since := checkpointTiming{busy: test.busy}, time.Time{}
		r.add(Stats{PrepareTime: 2 * ms, Pause: 10 * ms, SendTime: 13 * ms})
		if test.since > 0 {
			since = begun.Add(test.since)
		}
		got := r.next(begun, since, 500*ms, 0, OutputBufferingBudget{test.latency, test.slowdown}).Sub(begun)
		if d := got - test.want; d < -ms/10 || d > ms/10 {
			t.Errorf("%+v: %v", test, got)
		}
	}
}

// TestCPUUsage checks that a busy process is measured as busy, and that unknown usage is not
// mistaken for idleness.
func TestCPUUsage(t *testing.T) {
	var w cpuUsage
	if w.utilization(os.Getpid()) != 1 {
		t.Error("unknown CPU usage is not treated as fully busy")
	}
	began := time.Now()
	w.markResumed(os.Getpid())
	var workers sync.WaitGroup
	for range 2 { // one worker may run on the main thread
		workers.Go(func() {
			runtime.LockOSThread()
			defer runtime.UnlockOSThread()
			for guestCPUTime(os.Getpid()) < w.cpuAtResume+20*ms {
				continue
			}
		})
	}
	workers.Wait()
	if part := w.utilization(os.Getpid()); part < float64(10*ms)/float64(time.Since(began)) {
		t.Errorf("a busy process has utilization %.2f", part)
	}
	if guestCPUTime(1<<22) >= 0 {
		t.Error("a nonexistent process has CPU time")
	}
}

package checkpoint

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"vmctl/node/replication/replica"
	"vmctl/store/needtest"
	"vmctl/vm/memory"
)

// converge simulates pre-copy for a guest that dirties memory at ratio times the link rate. hot is
// the size of the guest's working set in pages, spare is the host's spare memory in pages, and pass
// is the duration of one pass over the link.
func converge(ratio float64, hot, spare uint64, pass time.Duration) (end precopyStep, c convergence, passes int) {
	c.maxThrottle = defaultMaxThrottle
	var last passResult
	for left := hot; passes < 1000; passes++ {
		end = c.next(left, last)
		if end != copyAgain {
			break
		}

		speed := 30.0 // speed of a memory copy relative to the link
		last = passResult{CopyStats: memory.CopyStats{Duration: time.Duration(left) * time.Microsecond}}
		if left > max(10_000, spare) {
			speed = 1
			last = passResult{sending: pass}
		}
		left = min(hot, uint64(float64(left)*ratio*(1-c.throttle)/speed))
	}
	return end, c, passes
}

func TestConvergence(t *testing.T) {
	const quick, slow = time.Millisecond, time.Minute
	for name, test := range map[string]struct {
		ratio      float64
		hot, spare uint64
		pass       time.Duration
		end        precopyStep
		throttle   float64
		passes     int // maximum number of passes
	}{
		"quiet":                         {0.01, 100, 0, quick, pauseNow, 0, 0},
		"slower than the link":          {0.5, 1_000_000, 0, quick, pauseNow, 0, 10},
		"a loop over a small buffer":    {100, 5_000, 0, quick, pauseNow, 0, 1},
		"a loop over a large buffer":    {100, 100_000, 200_000, quick, pauseNow, 0, 3},
		"too fast to read in a pause":   {32, 4_000_000, 8_000_000, quick, pauseNow, 0.5, 20},
		"a little faster":               {1.1, 1_000_000, 0, quick, pauseNow, 0.25, 30},
		"half as fast again":            {1.5, 1_000_000, 0, quick, pauseNow, 0.5, 25},
		"far faster, with spare memory": {5, 1_000_000, 2_000_000, quick, pauseNow, 0, 5},
		"far faster, without":           {5, 1_000_000, 0, quick, giveUp, 0.5, 5},
		"the same over a slow link":     {5, 1_000_000, 0, slow, giveUp, 0.5, 3},
	} {
		end, c, passes := converge(test.ratio, test.hot, test.spare, test.pass)
		if end != test.end || c.throttle != test.throttle || passes > test.passes {
			t.Errorf("%s: step %d after %d passes with %+v", name, end, passes, c)
		}
	}
}

func TestBottleneckIsWhatTookLongest(t *testing.T) {
	const s = time.Second
	sent := func(waits replica.SendWaits) replica.SendStats {
		return replica.SendStats{EncodeSummary: memory.EncodeSummary{Pages: 250_000, Bytes: 480e6}, Duration: 4 * s, Waits: waits}
	}

	for want, spent := range map[string]effort{
		"the link, which carries 120 MB/s":                {reading: s, sent: sent(replica.SendWaits{Link: 4 * s})},
		"this host's CPU, which reads and sends 205 MB/s": {reading: s, sent: sent(replica.SendWaits{Link: s})},
		"this host's drive, which took 5s":                {drive: 4 * s, stop: s, sent: sent(replica.SendWaits{Link: s})},
		"the partner's drive, which took 3s":              {sent: sent(replica.SendWaits{PeerDrive: 3 * s})},
		"the partner's CPU, which takes in 256 MB/s":      {sent: sent(replica.SendWaits{PeerCPU: 3 * s, PeerDrive: 1})},
		"the partner's CPU or drive":                      {sent: sent(replica.SendWaits{PeerCPU: 3 * s})},
		"this host's kernel, which tracks":                {reading: s, tracking: "uffd-sync"},
		"this host's kernel, which does not track":        {reading: s, tracking: memory.TrackingByHashing},
	} {
		if got := spent.bottleneck(); !strings.HasPrefix(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

// TestBusyGuestSendsEachPageOnce has a guest that rewrites more than the normal buffer before and after pre-copy.
func TestBusyGuestSendsEachPageOnce(t *testing.T) {
	const size = 40 << 20
	g, p := newAttachedGuest(t, size)
	g.checkpoint(t, p)

	g.dirtyAll()
	g.beforePause = g.dirtyAll
	report := g.checkpoint(t, p)
	if report.Full || report.PageBytes != size || report.Throttled != 0 {
		t.Errorf("for %d bytes of changed pages: %+v", size, report)
	}
	g.requireReplicated(t)

	g.beforePause = nil
	g.checkpoint(t, p)
	if held := p.PageBufferBytes(); held > bufferSize(size) {
		t.Errorf("the buffer keeps %d bytes after the burst", held)
	}
}

func TestLastingOverloadReleasesBufferedOutput(t *testing.T) {
	g, p := newAttachedGuest(t, 40<<20)
	g.dirtyAll()
	g.checkpoint(t, p)
	p.lastPrecopy.changed = 0
	p.config.CheckpointPolicy = fixedPolicy{budget: OutputBufferingBudget{Latency: time.Millisecond}}
	p.buffersOutput = true
	large := Stats{PageBytes: 40 << 20}
	longAgo := time.Now().Add(-2 * p.config.testAckTimeout)

	if err := p.checkOutputKeepsUp(large, longAgo); err != nil {
		t.Errorf("after a single burst: %v", err)
	}

	g.dirtyAll()
	p.lastPrecopy.changed = 40 << 20 / memory.PageSize
	if err := p.checkOutputKeepsUp(large, time.Now()); err != nil {
		t.Errorf("after a quick checkpoint: %v", err)
	}
	if err := p.checkOutputKeepsUp(large, longAgo); err == nil {
		t.Error("the output keeps waiting for slow checkpoints")
	}
}

func TestLongWaitLeavesNoPagesForThePause(t *testing.T) {
	g, p := newAttachedGuest(t, 4<<20)
	g.checkpoint(t, p)
	needtest.That(t, p.copy.HasDirtyTracker(), "userfaultfd")

	g.dirtyAll()
	p.catchUpAfter(t.Context(), time.Second)
	stats, err := p.copyPaused(t.Context())
	if err != nil || stats.PagesChanged != 0 {
		t.Errorf("the pause copies %d pages: %v", stats.PagesChanged, err)
	}

	g.checkpoint(t, p)
	g.requireReplicated(t)
}

func TestBackoff(t *testing.T) {
	var got []time.Duration
	for failures := range 7 {
		got = append(got, backoff(2*time.Second, failures+1)/time.Second)
	}
	if !slices.Equal(got, []time.Duration{2, 4, 8, 16, 32, 40, 40}) || backoff(5*time.Minute, 9) != 5*time.Minute {
		t.Errorf("after pauses of 2 s the waits are %d s", got)
	}
}

func TestStrainNamesItsCause(t *testing.T) {
	const ms, interval = time.Millisecond, 500 * time.Millisecond
	wrapped := func(err error) error { return fmt.Errorf("take a checkpoint: %w", err) }
	var unbuffered OutputBufferingBudget
	for want, got := range map[string]string{
		"to 4s: each checkpoint pauses the guest for 200ms to hash": describeStrain(Stats{}, nil, 200*ms, 300*ms, interval, unbuffered, true),
		"to 3s: it changed 300 MB of memory in 3s": describeStrain(
			Stats{effort: effort{changedBytes: 300e6, period: 3000 * ms}, SendTime: 3000 * ms}, nil, 10*ms, 3000*ms, interval, unbuffered, false),
		"throttled by 25 % before each checkpoint: it changed 9": describeStrain(
			Stats{Throttled: 0.25, effort: effort{changedBytes: 9e6}}, nil, ms, ms, interval, unbuffered, false),
		"skipped: the guest would be paused for more than 2s": describeStrain(Stats{}, wrapped(errPauseExpired), ms, ms, interval, unbuffered, false),
		"skipped: the guest dirties its memory faster":        describeStrain(Stats{}, wrapped(errTooBusy), ms, ms, interval, unbuffered, false),
	} {
		if !strings.Contains(got, want) {
			t.Errorf("%q lacks %q", got, want)
		}
	}
	if got := describeStrain(Stats{SendTime: 20 * ms}, nil, 10*ms, 40*ms, interval, unbuffered, false); got != "" {
		t.Errorf("strain reported although checkpoints meet their interval: %q", got)
	}
}

func TestStrainFollowsTheBudgetOfBufferedOutput(t *testing.T) {
	const ms = time.Millisecond
	for _, c := range []struct {
		pause    time.Duration
		slowdown float64
		want     string
	}{
		{70 * ms, 0, ""},
		{400 * ms, 0, "to 1.2s: each checkpoint pauses the guest for 400ms, and pauses may take 33 % of its time"},
		{40 * ms, 0.02, "to 2s: each checkpoint pauses the guest for 40ms, and pauses may take 2 % of its time"},
	} {
		got := describeStrain(Stats{}, nil, c.pause, c.pause, 500*ms, OutputBufferingBudget{Latency: 50 * ms, Slowdown: c.slowdown}, false)
		if !strings.HasSuffix(got, c.want) || c.want == "" && got != "" {
			t.Errorf("pauses of %v with a slowdown of %v: got %q, want %q", c.pause, c.slowdown, got, c.want)
		}
	}
}

// newAttachedGuest returns a guest and a Protector that is attached to a replica.
func newAttachedGuest(t *testing.T, size int) (*fakeGuest, *Protector) {
	g := newFakeGuest(t, size, nil)
	p, dial := g.protect(t, nil)
	stream, _, _ := dial(t.Context())
	if _, err := p.sender.Attach(t.Context(), stream); err != nil {
		t.Fatal(err)
	}
	return g, p
}

func (g *fakeGuest) dirtyAll() {
	for at := 0; at < len(g.ram); at += memory.PageSize {
		g.ram[at]++
	}
}

// TestBufferStaysBounded checks that dirty pages in excess of the buffer are streamed through it,
// and that none are copied during the pause.
func TestBufferStaysBounded(t *testing.T) {
	const size = 48 << 20
	g, p := newAttachedGuest(t, size)
	p.config.Memory = fixedMemory(0)
	g.devices = func(context.Context) ([]byte, error) {
		if held := p.PageBufferBytes(); held > bufferSize(size) {
			t.Errorf("the buffer uses %d bytes, over its limit", held)
		}
		return nil, nil
	}
	for _, full := range []bool{true, false} {
		g.dirtyAll()
		if report := g.checkpoint(t, p); report.Full != full || report.PagesCopiedInPause != 0 || report.PageBytes != size {
			t.Errorf("%+v", report)
		}
		g.requireReplicated(t)
	}
}

// TestPauseOverflows checks that a pause with more dirty pages than the buffer holds is abandoned,
// except in a live migration.
func TestPauseOverflows(t *testing.T) {
	g, p := newAttachedGuest(t, 40<<20)
	p.config.Memory = fixedMemory(0)
	g.checkpoint(t, p)
	g.beforePause = g.dirtyAll
	if _, err := p.checkpoint(t.Context()); !errors.Is(err, errOverflow) || !g.running.Load() {
		t.Fatalf("%v, running: %t", err, g.running.Load())
	}
	g.beforePause = nil
	g.checkpoint(t, p)
	g.requireReplicated(t)
	g.beforePause = g.dirtyAll
	if err := p.switchOver(t.Context(), func(context.Context, uint64) error { return nil }); err != nil {
		t.Fatal(err)
	}
	g.requireReplicated(t)
}

// TestExpiredPauseLosesNoPages checks that pages dirtied before an expired pause are sent with the
// next checkpoint.
func TestExpiredPauseLosesNoPages(t *testing.T) {
	g, p := newAttachedGuest(t, 4<<20)
	g.checkpoint(t, p)
	g.pauseExpires, g.beforePause = true, g.dirtyAll
	if _, err := p.checkpoint(t.Context()); !errors.Is(err, errPauseExpired) {
		t.Fatal(err)
	}
	g.beforePause = nil
	g.ram[len(g.ram)-1]++
	g.checkpoint(t, p)
	g.requireReplicated(t)
}

func TestThrottleLeavesTheGuestRunning(t *testing.T) {
	g, p := newAttachedGuest(t, 1<<20)
	stops := make(chan struct{}, 100)
	g.beforePause = func() { stops <- struct{}{} }
	var throttle throttle
	throttle.set(t.Context(), p, 0.5)
	<-stops
	throttle.stop()
	if want := []string{"begin", "stop", "cont", "end"}; !g.running.Load() || !slices.Equal(g.commands[len(g.commands)-4:], want) {
		t.Errorf("the guest received the commands %q", g.commands)
	}
}

// startProtecting replicates the guest until the test ends, and returns after the first checkpoint.
func startProtecting(t *testing.T, p *Protector, dial DialFunc) {
	ctx, cancel := context.WithCancel(t.Context())
	var link sync.WaitGroup
	_, first := p.WatchCheckpoints()
	link.Go(func() {
		if err := p.ReplicateOverLink(ctx, nil, dial, func() time.Duration { return time.Hour }); !errors.Is(err, context.Canceled) {
			t.Errorf("ReplicateOverLink returned %v, want context.Canceled", err)
		}
	})
	t.Cleanup(func() { cancel(); link.Wait() })
	<-first
}

// TestAuditRepairsTheReplica checks that the audit finds and repairs a missed write. An untracked
// write simulates a write that the kernel fails to report.
func TestAuditRepairsTheReplica(t *testing.T) {
	g := newFakeGuest(t, 4<<20, nil)
	_, _ = rand.Read(g.ram) // never fails
	fellBack := make(chan error, 1)
	g.onFallback = func(reason error) { fellBack <- reason }
	p, dial := g.protect(t, nil)
	startProtecting(t, p, dial)
	_, repaired := p.WatchCheckpoints()
	writeUntracked(t, g.path, 3<<20)
	if err := p.runBetweenCheckpoints(t.Context(), func(context.Context) (bool, error) { p.auditor = auditor{}; return false, nil }); err != nil {
		t.Fatal(err)
	}
	if reason := <-fellBack; !errors.Is(reason, memory.ErrMissedWrite) || p.DirtyPageTracking().Name != memory.TrackingByHashing {
		t.Errorf("%v: %+v", reason, p.DirtyPageTracking())
	}
	<-repaired
	g.requireReplicated(t)
}

func TestVerifyMemory(t *testing.T) {
	const size = 20 << 20
	g := newFakeGuest(t, size, nil)
	g.dirtyAll()
	g.onFallback = func(error) {}
	p, dial := g.protect(t, nil)
	startProtecting(t, p, dial)
	verify := func(want MemoryVerifyResult) {
		t.Helper()
		if got, err := p.VerifyMemory(t.Context(), func(MemoryVerifyResult) {}); err != nil || got != want {
			t.Errorf("%+v, %v", got, err)
		}
		g.requireReplicated(t)
	}
	verify(MemoryVerifyResult{Compared: size})
	writeUntracked(t, g.replicaPath(t), 19<<20)
	verify(MemoryVerifyResult{Compared: size, Differed: memory.PageSize})
	writeUntracked(t, g.path, 18<<20)
	verify(MemoryVerifyResult{Compared: size, TrackerMissedWrite: true})
}

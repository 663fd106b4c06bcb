package checkpoint

import (
	"context"
	"errors"
	"testing"
	"time"
)

// fakeFlushGate records flushes as the real gate does.
type fakeFlushGate struct {
	written uint64
	reading FlushReading
	held    time.Duration
}

func (g *fakeFlushGate) OnDiskWrite()              { g.written++ }
func (g *fakeFlushGate) ReadFlushes() FlushReading { return g.reading }
func (g *fakeFlushGate) ForgetFlushes(from, _ FlushReading) {
	g.reading.FlushedWrites = from.FlushedWrites
}
func (g *fakeFlushGate) HeldFor(time.Time) time.Duration { return g.held }

func (g *fakeFlushGate) BeforeFlush() {
	g.reading.Flushes++
	g.reading.FlushedWrites = g.written
}

// flushingGuest is a fakeGuest that flushes its disk at each stop, as QEMU does.
type flushingGuest struct {
	*fakeGuest
	gate         *fakeFlushGate
	guestFlushes bool // a flush of the guest is in flight at the next stop
	storesTPM    bool
	stops        int
}

func (g *flushingGuest) StopCPUs(ctx context.Context) error {
	g.stops++
	if g.guestFlushes {
		g.guestFlushes = false
		g.gate.BeforeFlush()
	}
	g.gate.BeforeFlush()
	g.gate.BeforeFlush()

	if !g.running.Load() {
		return nil
	}
	return g.fakeGuest.StopCPUs(ctx)
}

func (g *flushingGuest) SaveDevices(ctx context.Context) ([]byte, error) {
	if g.storesTPM {
		g.gate.OnDiskWrite()
	}
	g.gate.BeforeFlush()
	return g.fakeGuest.SaveDevices(ctx)
}

func TestOnlyTheGuestsFlushesHoldOutput(t *testing.T) {
	pauses := map[string]func(context.Context, *Protector) error{
		"a checkpoint": func(ctx context.Context, p *Protector) error {
			_, err := p.checkpoint(ctx)
			return err
		},
		"throttling": func(ctx context.Context, p *Protector) error {
			return p.whilePaused(ctx, func(context.Context) error { return nil })
		},
	}
	for name, test := range map[string]struct {
		writes, guestFlushes, followsRule, isLate bool
		wantFlushed                               uint64
		wantStops                                 int
	}{
		"unflushed writes":         {writes: true, followsRule: true, wantStops: 2},
		"a flush in flight":        {writes: true, guestFlushes: true, followsRule: true, wantFlushed: 1, wantStops: 2},
		"no writes":                {followsRule: true, wantStops: 1},
		"another level":            {writes: true, wantFlushed: 1, wantStops: 1},
		"the guard may have acted": {writes: true, followsRule: true, isLate: true, wantFlushed: 1, wantStops: 1},
	} {
		for kind, pause := range pauses {
			t.Run(name+"/"+kind, func(t *testing.T) {
				gate := &fakeFlushGate{reading: FlushReading{FollowsRule: test.followsRule}}
				g := &flushingGuest{fakeGuest: newFakeGuest(t, 1<<20, nil), gate: gate, guestFlushes: test.guestFlushes}
				p, dial := g.protect(t, nil)
				p.config.Machine = g
				p.config.FlushGate = gate
				stream, _, _ := dial(t.Context())
				if _, err := p.sender.Attach(t.Context(), stream); err != nil {
					t.Fatal(err)
				}
				if test.writes {
					p.onDiskWrite(0, 0, 512)
				}
				if test.isLate {
					p.config.testPauseTimeout = time.Nanosecond
				}

				if err := pause(t.Context(), p); err != nil && !test.isLate {
					t.Fatal(err)
				}
				if gate.reading.FlushedWrites != test.wantFlushed || g.stops != test.wantStops {
					t.Errorf("%d writes count as flushed after %d stops, want %d after %d", gate.reading.FlushedWrites, g.stops, test.wantFlushed, test.wantStops)
				}
			})
		}
	}
}

// TestSkippedCheckpointsKeepTheLinkWhileNothingIsHeld checks that a durable guest gives up its replica only to release output.
func TestSkippedCheckpointsKeepTheLinkWhileNothingIsHeld(t *testing.T) {
	for held, want := range map[time.Duration]error{0: context.Canceled, time.Hour: ErrCaptureNotReady} {
		p, dial := newFakeGuest(t, 1<<20, nil).protect(t, nil)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		p.config.testAckTimeout = time.Second
		p.config.CheckpointPolicy = fixedPolicy{budget: OutputBufferingBudget{Latency: time.Second, OnlyAfterFlush: true}}
		p.config.Output = &fakeOutput{released: func() {}}
		p.config.FlushGate = &fakeFlushGate{held: held}
		tries := 0
		p.config.SyncVideoRAM = func(context.Context) error {
			tries++
			switch {
			case tries == 1:
				return nil
			case tries > 5:
				cancel()
				return ctx.Err()
			}
			return ErrCaptureNotReady
		}

		if err := p.ReplicateOverLink(ctx, nil, dial, everyMillisecond); !errors.Is(err, want) {
			t.Errorf("output held for %v: ReplicateOverLink returned %v, want %v", held, err, want)
		}
	}
}

func TestCheckpointIsEarlyOnlyForOutputAfterAFlush(t *testing.T) {
	budget := OutputBufferingBudget{Latency: 50 * ms, OnlyAfterFlush: true}
	var timing checkpointTiming
	timing.add(Stats{Pause: 5 * ms, SendTime: 10 * ms})
	begun := time.Now()

	for name, test := range map[string]struct {
		output waitingOutput
		want   time.Duration
	}{
		"no output waits":          {waitingOutput{}, 500 * ms},
		"a busy guest's output":    {waitingOutput{since: begun.Add(100 * ms), last: begun.Add(120 * ms)}, 100 * ms},
		"just after another pause": {waitingOutput{since: begun.Add(6 * ms), last: begun.Add(6 * ms)}, 15 * ms},
	} {
		if got := timing.next(begun, test.output, 500*ms, 0, budget).Sub(begun); got != test.want {
			t.Errorf("%s: the next checkpoint is due after %v, want %v", name, got, test.want)
		}
	}
}

func TestTPMStateFromAPauseHoldsOutput(t *testing.T) {
	gate := &fakeFlushGate{reading: FlushReading{FollowsRule: true}}
	g := &flushingGuest{fakeGuest: newFakeGuest(t, 1<<20, nil), gate: gate, storesTPM: true}
	p, dial := g.protect(t, nil)
	p.config.Machine = g
	p.config.FlushGate = gate
	stream, _, _ := dial(t.Context())
	_, err := p.sender.Attach(t.Context(), stream)
	if err != nil {
		t.Fatal(err)
	}

	p.onDiskWrite(0, 0, 512)
	_, err = p.checkpoint(t.Context())
	if err != nil || gate.reading.FlushedWrites != 2 {
		t.Errorf("%d writes count as flushed, want 2: %v", gate.reading.FlushedWrites, err)
	}
}

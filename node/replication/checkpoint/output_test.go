package checkpoint

import (
	"context"
	"errors"
	"testing"
	"time"
)

// fakeOutput is an output buffer that always holds packets. It calls released whenever a
// checkpoint's output is released.
type fakeOutput struct {
	strict   bool
	released func()
}

func (*fakeOutput) StartBuffering(context.Context) (bool, error) { return true, nil }
func (*fakeOutput) FramesToReplay(uint64) []byte                 { return nil }
func (*fakeOutput) AssignToCheckpoint(uint64) bool               { return true }
func (o *fakeOutput) ReleaseCheckpoint(uint64)                   { o.released() }
func (*fakeOutput) WaitingSince() <-chan time.Time               { return nil }
func (o *fakeOutput) BlocksWhenUnprotected() bool                { return o.strict }

func everyMillisecond() time.Duration { return time.Millisecond }

// TestSkippedCheckpointsCloseLinkToReleaseOutput checks that a long run of skipped checkpoints
// closes the link only if that releases buffered output.
func TestSkippedCheckpointsCloseLinkToReleaseOutput(t *testing.T) {
	for name, test := range map[string]struct {
		latency time.Duration
		strict  bool
		want    error
	}{
		"degraded run":  {time.Millisecond, false, ErrCaptureNotReady},
		"degraded hold": {time.Millisecond, true, context.Canceled},
		"not held":      {0, false, context.Canceled},
	} {
		t.Run(name, func(t *testing.T) {
			p, dial := newFakeGuest(t, 1<<20, nil).protect(t, nil)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			p.config.testAckTimeout = time.Nanosecond
			p.config.CheckpointPolicy = fixedPolicy{budget: OutputBufferingBudget{Latency: test.latency}}
			p.config.Output = &fakeOutput{strict: test.strict, released: func() {}}
			tries := 0
			p.config.SyncVideoRAM = func(context.Context) error {
				switch tries++; {
				case tries == 1:
					return nil
				case tries > 5:
					cancel()
					return ctx.Err()
				}
				return ErrCaptureNotReady
			}
			if err := p.ReplicateOverLink(ctx, nil, dial, everyMillisecond); !errors.Is(err, test.want) {
				t.Errorf("ReplicateOverLink returned %v, want %v", err, test.want)
			}
		})
	}
}

// TestOutputIsReleasedWhileSyncedBlocks checks that output keeps being released while the peer is
// slow to confirm that its replica is in sync.
func TestOutputIsReleasedWhileSyncedBlocks(t *testing.T) {
	p, dial := newFakeGuest(t, 1<<20, nil).protect(t, nil)
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	releases, enough, refused := 0, make(chan struct{}), errors.New("refused")
	p.config.Output = &fakeOutput{released: func() {
		if releases++; releases == 4 {
			close(enough)
		}
	}}
	replicaStateOf(p).markInSync = func(ctx context.Context) error {
		select {
		case <-enough:
			return refused
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	if err := p.ReplicateOverLink(ctx, nil, dial, everyMillisecond); !errors.Is(err, refused) {
		t.Errorf("after %d releases: %v", releases, err)
	}
}

// observedGuest is a fakeGuest whose run state and block job events are known without a query.
type observedGuest struct {
	*fakeGuest
	queries   int
	resumeErr error
}

func (g *observedGuest) IsKnownToRun() bool { return g.running.Load() }

func (g *observedGuest) BlockJobEvents() (uint64, bool) { return 0, true }

func (g *observedGuest) IsIdle() bool { return true }

func (g *observedGuest) QueryStatus(ctx context.Context) (string, error) {
	g.queries++
	return g.fakeGuest.QueryStatus(ctx)
}

func (g *observedGuest) ResumeCPUs(ctx context.Context) error {
	return errors.Join(g.fakeGuest.ResumeCPUs(ctx), g.resumeErr)
}

// TestBufferedCheckpoint checks that a checkpoint for waiting output queries nothing, and that it is not
// committed if the guest cannot be resumed, although it is sent meanwhile.
func TestBufferedCheckpoint(t *testing.T) {
	g := &observedGuest{fakeGuest: newFakeGuest(t, 1<<20, touch(3))}
	p, dial := g.protect(t, nil)
	p.config.Machine = g
	p.config.CheckpointPolicy = fixedPolicy{budget: OutputBufferingBudget{Latency: time.Second}}
	stream, _, _ := dial(t.Context())
	if _, err := p.sender.Attach(t.Context(), stream); err != nil {
		t.Fatal(err)
	}
	var last Stats
	for range 3 * collectInterval {
		last = g.checkpoint(t, p)
		g.requireReplicated(t)
	}
	if g.queries > 0 {
		t.Errorf("the run state was queried %d times", g.queries)
	}
	g.resumeErr = errors.New("QEMU refuses")
	if _, err := p.checkpoint(t.Context()); !errors.Is(err, g.resumeErr) {
		t.Fatalf("the checkpoint ended with %v", err)
	}
	if status, err := g.replica.Status(t.Context()); err != nil || status.Sequence != last.Sequence {
		t.Errorf("the replica has %+v, want checkpoint %d (%v)", status, last.Sequence, err)
	}
}

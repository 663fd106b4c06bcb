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
			p.config.OutputBufferingBudget = func() OutputBufferingBudget { return OutputBufferingBudget{Latency: test.latency} }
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
	p.config.MarkReplicaInSync = func(ctx context.Context) error {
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

package checkpoint

import (
	"context"
	"errors"
	"testing"
	"time"
)

// observedGuest is a fakeGuest whose run state and block job events are known without a query.
type observedGuest struct {
	*fakeGuest
	queries   int
	resumeErr error
}

func (g *observedGuest) IsKnownToRun() bool             { return g.running.Load() }
func (g *observedGuest) BlockJobEvents() (uint64, bool) { return 0, true }
func (g *observedGuest) IsIdle() bool                   { return true }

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
	p.config.OutputBufferingBudget = func() OutputBufferingBudget { return OutputBufferingBudget{Latency: time.Second} }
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

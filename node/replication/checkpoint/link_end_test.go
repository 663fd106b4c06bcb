package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"testing"
)

// TestLinkEndsWithItsCause ends a link while QEMU is asked for something. The user must read why the link has ended,
// and not that a command was canceled.
func TestLinkEndsWithItsCause(t *testing.T) {
	t.Parallel()
	ctx, end := context.WithCancelCause(t.Context())
	defer end(nil)
	silent := errors.New("the partner does not answer")
	g := newFakeGuest(t, 1<<20, nil)
	g.devices = func(context.Context) ([]byte, error) {
		end(silent)
		return nil, fmt.Errorf("qmp: no reply in time: %w", ctx.Err())
	}
	p, dial := g.protect(t, nil)

	err := p.ReplicateOverLink(ctx, nil, dial, everyMillisecond)
	if !errors.Is(err, silent) {
		t.Errorf("ReplicateOverLink returned %q, want %q", err, silent)
	}
}

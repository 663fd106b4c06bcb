package checkpoint

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
)

// TestSkippedCheckpointsAreLoggedOnce checks the attempts, ten a second, while the guest cannot be captured.
func TestSkippedCheckpointsAreLoggedOnce(t *testing.T) {
	p, dial := newFakeGuest(t, 1<<20, nil).protect(t, nil)
	var log strings.Builder
	p.log = slog.New(slog.NewTextHandler(&log, nil))

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	attempts := 0
	p.config.SyncVideoRAM = func(context.Context) error {
		attempts++
		if attempts > 5 {
			cancel()
			return ctx.Err()
		}
		return ErrCaptureNotReady
	}

	err := p.ReplicateOverLink(ctx, nil, dial, everyMillisecond)
	if !errors.Is(err, context.Canceled) || strings.Count(log.String(), "checkpoint skipped") != 1 {
		t.Errorf("got %v, and the log:\n%s", err, log.String())
	}
}

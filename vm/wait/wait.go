package wait

import (
	"context"
	"time"
)

// Sleep waits for the given duration and returns true, or returns false as soon as ctx is done. If
// both have happened, it may return either.
func Sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-time.After(duration):
		return true
	case <-ctx.Done():
		return false
	}
}

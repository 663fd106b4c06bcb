package recorder

import (
	"context"
	"time"

	"vmctl/node/history"
	"vmctl/node/service"
)

// Observe returns an observer whose clock is the test's.
func Observe(ctx context.Context, base service.Base, archive *history.Archive) (tick func(time.Time), stop func()) {
	o := newObserver(New(base, 0, func(string) bool { return false }), archive)
	return func(now time.Time) { o.tick(ctx, now.Unix()) }, o.endWatch
}

package recorder

import (
	"context"
	"time"

	"vmctl/node/availability"
	"vmctl/node/history"
	"vmctl/node/service"
)

// Observe returns an observer whose clock is the test's. others are the watches of other hosts.
func Observe(ctx context.Context, base service.Base, archive *history.Archive, others ...availability.Watch) (tick func(time.Time), stop func()) {
	o := newObserver(New(base, 0, func(string) bool { return false }), archive)
	for _, watch := range others {
		o.service.advanceWatch(watch.Node, watch)
	}
	return func(now time.Time) { o.tick(ctx, now.Unix()) }, o.endWatch
}

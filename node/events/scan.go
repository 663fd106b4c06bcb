package events

import (
	"context"
	"time"

	"vmctl/node/model"
	"vmctl/node/task"
)

// maxMessage is the maximum length of an event's message, in bytes. A message may quote client
// input.
const maxMessage = 8 << 10

// scan is like EventsAfter, but limits the CPU use of readers that traverse the whole log. That is
// expensive even if their filter matches few events. Such readers take turns, and sleep after each
// full page for as long as the read took, so that together they use at most half a CPU.
func (j *Journal) scan(ctx context.Context, last uint64) ([]model.Event, error) {
	j.scanning <- struct{}{}
	defer func() { <-j.scanning }()
	began := time.Now()
	page, err := j.EventsAfter(last)
	if len(page) == pageSize {
		task.Sleep(ctx, time.Since(began))
	}
	return page, err
}

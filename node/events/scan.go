package events

import (
	"context"
	"time"

	"vmctl/node/model"
	"vmctl/vm/wait"
)

// maxMessage is the maximum length of an event's message, in bytes. A message may quote client
// input.
const maxMessage = 8 << 10

// scan returns the next page of events, like EventsAfter, but limits the CPU use of clients that
// read the whole log. Readers take turns, and each sleeps after a full page for as long as the read
// took. Together they therefore use at most half a CPU.
func (j *Journal) scan(ctx context.Context, last uint64) ([]model.Event, error) {
	j.scanning <- struct{}{}
	defer func() { <-j.scanning }()
	began := time.Now()
	page, err := j.EventsAfter(last)
	if len(page) == pageSize {
		wait.Sleep(ctx, time.Since(began))
	}
	return page, err
}

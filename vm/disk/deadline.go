package disk

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
)

// ErrNoAnswer means that a system call on a file has not returned in time, as on a dead disk or an
// unreachable file server.
var ErrNoAnswer = errors.New("its storage does not answer")

// runningCalls maps a path to the *runningCall that uses it.
var runningCalls sync.Map

type runningCall struct {
	began time.Time
	done  chan struct{}
}

// WithinDeadline calls do, which uses path, and returns ErrNoAnswer if ctx ends first. A system call on
// dead storage cannot be interrupted, so do then continues in the background and its result is dropped.
// Calls for one path run one at a time, so that they do not pile up. A call fails at once if the one
// before it has already hung for longer than ctx would wait.
func WithinDeadline[T any](ctx context.Context, path string, do func() (T, error)) (T, error) {
	noAnswer := func() (T, error) { return *new(T), fmt.Errorf("%s: %w", path, ErrNoAnswer) }
	var patience time.Duration
	deadline, limited := ctx.Deadline()
	if limited {
		patience = time.Until(deadline)
	}
	call := &runningCall{done: make(chan struct{})}
	for {
		call.began = time.Now()
		entry, busy := runningCalls.LoadOrStore(path, call)
		if !busy {
			break
		}
		earlier := entry.(*runningCall)
		if limited && time.Since(earlier.began) >= patience {
			return noAnswer()
		}
		select {
		case <-earlier.done:
		case <-ctx.Done():
			return noAnswer()
		}
	}
	var result T
	var failure error
	go func() {
		defer close(call.done)
		defer runningCalls.Delete(path)
		result, failure = do()
	}()
	select {
	case <-call.done:
		return result, failure
	case <-ctx.Done():
		return noAnswer()
	}
}

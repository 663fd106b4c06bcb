package task

import (
	"context"
	"slices"
	"time"
)

// Start calls run in a new goroutine. The returned function cancels run's context and waits for run
// to return.
func Start(ctx context.Context, run func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	go func() { defer close(done); run(ctx) }()
	return func() { cancel(); <-done }
}

// Every calls do once per period until ctx is done. The first call happens after one period.
func Every(ctx context.Context, period time.Duration, do func()) {
	ticker := time.NewTicker(period)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			do()
		}
	}
}

// ForEach keeps one goroutine running for each key that keys returns, until ctx is done. It calls keys
// at once and then once per period, and cancels the goroutine of a key that has disappeared.
func ForEach[K comparable](ctx context.Context, period time.Duration, keys func() []K, run func(context.Context, K)) {
	ForEachOn(ctx, func() <-chan time.Time { return time.After(period) }, keys, run)
}

// ForEachOn is like ForEach, but calls keys again when the channel that changed returns is ready.
func ForEachOn[K comparable, T any](ctx context.Context, changed func() <-chan T, keys func() []K, run func(context.Context, K)) {
	running := map[K]func(){}
	for ctx.Err() == nil {
		next, wanted := changed(), keys()
		for _, key := range wanted {
			if running[key] == nil {
				running[key] = Start(ctx, func(ctx context.Context) { run(ctx, key) })
			}
		}
		for key, stop := range running {
			if !slices.Contains(wanted, key) {
				stop()
				delete(running, key)
			}
		}
		select {
		case <-next:
		case <-ctx.Done():
		}
	}
	for _, stop := range running {
		stop()
	}
}

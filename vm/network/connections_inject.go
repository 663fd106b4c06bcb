package network

import (
	"context"
	"sync"
)

// maxUnconfirmedFrames limits the frames that wait for a confirmation. The detector repeats what is dropped.
const maxUnconfirmedFrames = 4 * maxCheckedConns

// startInjector returns a function that passes frames to inject without blocking. Frames for clients carry the
// guest's MAC address, so a host whose copy may have been replaced must not send them: they wait for a call of
// confirm that began after they were built, and are dropped if it fails. confirm may be nil.
func startInjector(ctx context.Context, confirm func(context.Context) error, inject func(frame)) (send func([]frame), stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var mu sync.Mutex
	var waiting []frame
	wake := make(chan struct{}, 1)
	var sender sync.WaitGroup
	sender.Go(func() {
		for {
			select {
			case <-ctx.Done():
				return
			case <-wake:
			}
			mu.Lock()
			batch := waiting
			waiting = nil
			mu.Unlock()
			if len(batch) > 0 && confirm(ctx) == nil {
				for _, f := range batch {
					inject(f)
				}
			}
		}
	})
	send = func(frames []frame) {
		for _, f := range frames {
			if f.toGuest || confirm == nil {
				inject(f)
				continue
			}
			mu.Lock()
			if len(waiting) < maxUnconfirmedFrames {
				waiting = append(waiting, f)
			}
			mu.Unlock()
			select {
			case wake <- struct{}{}:
			default:
			}
		}
	}
	return send, func() { cancel(); sender.Wait() }
}

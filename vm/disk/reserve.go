package disk

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// ErrFreeSpaceReserved means that writing more would take the free space that running guests need.
var ErrFreeSpaceReserved = errors.New("not enough free space")

// CheckFreeSpaceReserve fails if writing the given number of bytes at path would use the free space
// that is reserved for running guests. The reserve is 2 GiB or 2% of the file system, whichever is
// smaller.
func CheckFreeSpaceReserve(path string, bytesToWrite int64) error {
	free, total, err := FileSystemSpace(path)
	if reserve := min(total/50, 2<<30); err == nil && free-bytesToWrite < reserve {
		return fmt.Errorf("%w: %d MiB are free at %s, and guests need the last %d MiB; free some space", ErrFreeSpaceReserved, free>>20, path, reserve>>20)
	}
	return err
}

// reservePollInterval is the time between two checks of the free space. It is short enough that a
// fast disk uses up only a small part of the guests' reserve in between.
const reservePollInterval = 10 * time.Millisecond

// withFreeSpaceReserve runs write, and cancels it when the free space at path falls below what is
// reserved for running guests.
func withFreeSpaceReserve(ctx context.Context, path string, write func(context.Context) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		poll := time.NewTicker(reservePollInterval)
		defer poll.Stop()
		for ctx.Err() == nil {
			if err := CheckFreeSpaceReserve(path, 0); errors.Is(err, ErrFreeSpaceReserved) {
				cancel(err)
			}
			select {
			case <-ctx.Done():
			case <-poll.C:
			}
		}
	}()
	err := write(ctx)
	cancel(nil)
	<-done
	if cause := context.Cause(ctx); err != nil && errors.Is(cause, ErrFreeSpaceReserved) {
		return cause
	}
	return err
}

package disk

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/store/bubbletest"
)

func TestWithinDeadline(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		storageReturns, calls := make(chan struct{}), 0
		call := func(timeout time.Duration) (waited time.Duration, err error) {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			began := time.Now()
			_, err = WithinDeadline(ctx, "/mnt/nas", func() (int, error) { calls++; <-storageReturns; return 0, nil })
			return time.Since(began), err
		}
		for i, c := range []struct{ timeout, waited time.Duration }{{time.Second, time.Second}, {time.Second, 0}, {time.Minute, time.Minute}} {
			if waited, err := call(c.timeout); waited != c.waited || !errors.Is(err, ErrNoAnswer) {
				t.Errorf("call %d: %v after %v, want no answer after %v", i, err, waited, c.waited)
			}
		}
		close(storageReturns)
		synctest.Wait()
		if _, err := call(time.Second); err != nil || calls != 2 {
			t.Errorf("after the storage has returned: %v, with %d calls in all", err, calls)
		}
	})
}

package wait

import (
	"context"
	"testing"
	"time"

	"vmctl/store/bubbletest"
)

func TestSleep(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 90*time.Second)
		defer cancel()
		for _, want := range []struct {
			slept bool
			took  time.Duration
		}{{true, time.Minute}, {false, 30 * time.Second}, {false, 0}} {
			began := time.Now()
			if slept := Sleep(ctx, time.Minute); slept != want.slept || time.Since(began) != want.took {
				t.Errorf("returned %v after %v, want %+v", slept, time.Since(began), want)
			}
		}
	})
}

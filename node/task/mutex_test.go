package task

import (
	"context"
	"errors"
	"testing"
	"time"

	"vmctl/store/bubbletest"
)

func TestMutexLetsTheClockRun(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		var m Mutex
		m.Lock()
		began := time.Now()
		time.AfterFunc(time.Hour, m.Unlock)

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		err := m.LockContext(ctx)
		if !errors.Is(err, context.DeadlineExceeded) || m.TryLock() || !m.IsLocked() {
			t.Fatalf("a second holder has got the lock: %v", err)
		}

		m.Lock()
		if time.Since(began) != time.Hour {
			t.Errorf("the wait took %v, want an hour", time.Since(began))
		}

		m.Unlock()
		if m.IsLocked() || !m.TryLock() {
			t.Error("the lock is not free")
		}
	})
}

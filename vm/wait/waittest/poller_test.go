package waittest

import (
	"fmt"
	"testing"
	"time"

	"vmctl/store/bubbletest"
)

// recorder notes a failure instead of failing the test.
type recorder struct {
	testing.TB
	failure string
}

func (r *recorder) Fatalf(format string, args ...any) { r.failure = fmt.Sprintf(format, args...) }

func TestPoller(t *testing.T) {
	poller := Poller{Interval: time.Second, Timeout: 5 * time.Second}
	for _, test := range []struct {
		readyAfter, took time.Duration
		until, untilNil  string
	}{
		{0, 0, "", ""},
		{2500 * time.Millisecond, 3 * time.Second, "", ""},
		{6 * time.Second, 6 * time.Second, "", ""},
		{time.Hour, 6 * time.Second, "timed out after 5s waiting for: the guest", "timed out after 5s: down at 6s"},
	} {
		bubbletest.Test(t, func(t *testing.T) {
			r, began := &recorder{TB: t}, time.Now()
			poller.Until(r, "the guest", func() bool { return time.Since(began) >= test.readyAfter })
			if r.failure != test.until || time.Since(began) != test.took {
				t.Errorf("Until: %q after %v, want %+v", r.failure, time.Since(began), test)
			}
			r, began = &recorder{TB: t}, time.Now()
			poller.UntilNil(r, func() error {
				if time.Since(began) < test.readyAfter {
					return fmt.Errorf("down at %v", time.Since(began))
				}
				return nil
			})
			if r.failure != test.untilNil || time.Since(began) != test.took {
				t.Errorf("UntilNil: %q after %v, want %+v", r.failure, time.Since(began), test)
			}
		})
	}
}

package replica

import (
	"testing"
	"testing/synctest"
	"time"
)

// TestRateLimiter checks that the limiter enforces its rate, also after an idle period and after a
// rate change.
func TestRateLimiter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rate := int64(0)
		p := rateLimiter{rate: func() int64 { return rate }}
		send := func(chunks int) time.Duration {
			began := time.Now()
			for range chunks {
				if err := p.wait(t.Context(), 100_000); err != nil {
					t.Fatal(err)
				}
			}
			return time.Since(began)
		}
		if took := send(1000); took != 0 {
			t.Errorf("sending without a limit took %v", took)
		}
		rate = 1_000_000
		for _, idle := range []time.Duration{0, time.Hour} {
			time.Sleep(idle)
			if took := send(101); took < 9900*time.Millisecond || took > 10*time.Second {
				t.Errorf("10 MB at 1 MB/s took %v", took)
			}
		}
		rate = 10_000_000
		if took := send(101); took < 900*time.Millisecond || took > 1100*time.Millisecond {
			t.Errorf("10 MB at 10 MB/s took %v", took)
		}
	})
}

package metrics

import (
	"testing"
	"time"
)

// A disk that would take centuries to fill, which would overflow a Duration, yields no forecast.
func TestFullInCenturies(t *testing.T) {
	var g diskHistory
	for i, now := 0, time.Now(); i < 12; i, now = i+1, now.Add(diskSampleInterval) {
		g.add(now, 0.1+float64(i)*1e-9)
		if f := g.forecast(now); f.steady {
			t.Fatalf("full in %v", f.left)
		}
	}
}
